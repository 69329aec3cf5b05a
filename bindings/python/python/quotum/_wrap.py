"""`Limiter.wrap`: an OpenAI or Anthropic client whose HTTP requests pass through a limiter.

This module only moves bytes. The native `Gate` estimates, reserves, reads the usage and settles. It imports no SDK and no
HTTP library: their classes are taken from the client, because some SDKs use `httpx` and others `httpx2`.
"""

from __future__ import annotations

import functools
import importlib
import re
import sys
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic
from types import ModuleType
from typing import Any
from urllib.parse import unquote

from ._denied import Denied
from ._gevent import cooperatively
from ._quotum import Exchange, Gate

# The base exception of each SDK. The SDK passes these on, and turns any other into a connection error.
_SDK_ERRORS = {"openai": "OpenAIError", "anthropic": "AnthropicError"}

_HTTP_PACKAGES = ("httpx", "httpx2")

# The longest delay, in seconds, for which a rejection suggests waiting.
_LONGEST_ADVISED_WAIT = 600

# The endpoints that run a model, below any base URL.
_ENDPOINT = re.compile(
    r"(/chat/completions|/completions|/complete|/embeddings|/responses|/responses/compact|/messages|/moderations|/rerank"
    r"|/audio/(?:speech|transcriptions|translations)|/images/(?:generations|edits|variations)|/videos)/?$"
)
# Paths with the same endings that store or count, and run no model.
_NO_INFERENCE = re.compile(r"/threads/[^/]+/messages$|/uploads/[^/]+/complete$|/count-tokens:rawPredict$")
# Anthropic's API on Bedrock and Vertex AI, which have the model in the path.
_HOSTED = re.compile(r"/models?/([^/]+)(?:/invoke|/invoke-with-response-stream|:rawPredict|:streamRawPredict)$")
_AZURE_DEPLOYMENT = re.compile(r"/deployments/([^/]+)/")

# The event of httpcore's `trace` extension that comes after all waiting for a connection. The one of HTTP/2 is not used:
# it comes after the choice of a stream id, which other requests would choose too while this one waits.
_RENEW_AT = "http11.send_request_headers.started"
# So a late HTTP/2 request cannot wait there, and its reservation moves to the current window even if that is full.
_MOVE_AT = "http2.send_request_headers.started"


def wrap(client: Any, gate: Gate, stream_options: bool) -> Any:
    """Returns a copy of an SDK's client or HTTP client that shares its settings and connections."""
    sdk = _package_of(client, tuple(_SDK_ERRORS))
    inner = client if _package_of(client, _HTTP_PACKAGES) else getattr(client, "_client", None)
    http = _package_of(inner, _HTTP_PACKAGES)
    if isinstance(inner, _Limited) and (sdk or inner is client):
        raise ValueError("This client is already wrapped, and its requests would count twice. Wrap the original client.")
    if sdk is None or http is None or not (inner is client or hasattr(client, "with_options")):
        found = f"the class {client.__name__} itself" if isinstance(client, type) else type(client).__name__
        raise TypeError(
            "wrap() takes a client of the openai or anthropic package, or its DefaultHttpxClient or DefaultAsyncHttpxClient, "
            f"not {found}. Wrap one of those, and pass it to your framework: docs/python.md has the recipes."
        )
    is_async = isinstance(inner, http.AsyncClient)
    limited = _subclass(_AsyncLimited, http.AsyncClient) if is_async else _subclass(_SyncLimited, http.Client)
    wrapped = limited(inner, gate, sdk, http, stream_options)
    for module in ("resources.responses", "resources.beta.responses"):
        with suppress(ImportError, AttributeError):
            resources = importlib.import_module(f"{sdk.__name__}.{module}")
            _refuse_websockets(resources.AsyncResponses if is_async else resources.Responses, sdk)
    return wrapped if inner is client else client.with_options(http_client=wrapped)


@functools.cache
def _refuse_websockets(resource: Any, sdk: ModuleType) -> None:
    """Makes `responses.connect` fail for wrapped clients and their copies. It does not use their HTTP client."""
    connect = resource.connect

    @functools.wraps(connect)
    def guarded(self: Any, *arguments: Any, **keywords: Any) -> Any:
        if isinstance(self._client._client, _Limited):
            raise _subclass(NotImplementedError, sdk.OpenAIError)(
                "quotum cannot limit the turns on a WebSocket. Use responses.create(stream=True) with a wrapped client."
            )
        return connect(self, *arguments, **keywords)

    resource.connect = guarded


def _package_of(instance: object, names: tuple[str, ...]) -> ModuleType | None:
    packages = (base.__module__.partition(".")[0] for base in type(instance).__mro__)
    return next((sys.modules[name] for name in packages if name in names), None)


def _is_broken(error: BaseException) -> bool:
    """Returns whether the upstream's connection failed. After the client's own timeout, the upstream goes on generating."""
    http = _package_of(error, _HTTP_PACKAGES)
    return http is not None and isinstance(error, (http.NetworkError, http.RemoteProtocolError))


@functools.cache
def _subclass(ours: type, theirs: type) -> Any:
    return type(ours.__name__.lstrip("_"), (ours, theirs), {"__module__": __name__})


class _Limited:
    """An HTTP client that sends through another one. The SDK calls `send` once for each attempt."""

    def __init__(self, inner: Any, gate: Gate, sdk: ModuleType, http: ModuleType, stream_options: bool) -> None:
        self._inner, self._gate, self._sdk, self._http, self._stream_options = inner, gate, sdk, http, stream_options
        # The origins whose transport has been seen to call `trace`.
        self._traced: set[tuple[str, bytes]] = set()

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_inner"), name)

    def build_request(self, *arguments: Any, **keywords: Any) -> Any:
        return self._inner.build_request(*arguments, **keywords)

    @contextmanager
    def _admitting(self, request: Any) -> Iterator[None]:
        """Raises the limiter's errors in a form that the SDK neither retries nor hides."""
        began = monotonic()
        try:
            yield
        except Denied as denied:
            headers, message = {"x-should-retry": "false"}, str(denied)
            if denied.reason == "exhausted" and denied.retry_after is not None and denied.retry_after <= _LONGEST_ADVISED_WAIT:
                wait = 60 * (int(monotonic() - began + denied.retry_after) // 60 + 2)
                message = f"{message.removesuffix('.')}. It would wait in a Limiter with wait={wait} or more, after join()."
            if denied.retry_after is not None:
                headers["retry-after"] = str(int(denied.retry_after) + 1)
            # Frameworks replace the exception and show only its body, which OpenAI's SDK takes out of `error`.
            reason = {"type": "rate_limit_error", "code": denied.reason, "message": f"quotum: {message}"}
            whole = {"type": "error", "error": reason}
            response = self._http.Response(429, headers=headers, json=whole, request=request)
            body = reason if self._sdk.__name__ == "openai" else whole
            error = _rate_limit_error(self._sdk.RateLimitError)(message, response=response, body=body)
            vars(error).update(vars(denied))
            raise error from None
        except (KeyError, ValueError, RuntimeError) as error:
            kind: Any = type(error)
            raise _subclass(kind, getattr(self._sdk, _SDK_ERRORS[self._sdk.__name__]))(*error.args) from None

    def _outgoing(self, request: Any, exchange: Exchange) -> Any:
        body = exchange.body_with_usage()
        # An AWS signature covers the body.
        if body is None or not self._stream_options or request.headers.get("authorization", "").startswith("AWS4-"):
            return request
        headers = request.headers.copy()
        headers["content-length"] = str(len(body))
        return self._http.Request(request.method, request.url, headers=headers, content=body, extensions=request.extensions)

    @contextmanager
    def _sending(self, request: Any, attempt: _Attempt, trace: Callable[..., Any]) -> Iterator[Any]:
        """Yields the request to send, and ends its reservation if that fails."""
        http, outgoing, extensions = self._http, self._outgoing(request, attempt.exchange), request.extensions
        outgoing.extensions = {**extensions, "trace": trace}
        try:
            yield outgoing
        except BaseException as error:
            # A cancellation may come while the request still waits for a connection.
            is_queued = attempt.is_known_unwritten() and outgoing.extensions.get("trace") is trace
            if is_queued or isinstance(error, (http.ConnectError, http.ConnectTimeout, http.PoolTimeout, http.ProxyError)):
                attempt.exchange.set_sent(False)
            elif _is_broken(error):
                attempt.exchange.broke()
            attempt.exchange.close()
            raise
        finally:
            outgoing.extensions = extensions

    def _incoming(self, response: Any, exchange: Exchange, body: _Body) -> Any:
        if exchange.has_provider:
            exchange.adapt(response.status_code, dict(response.headers), response.text if response.status_code == 429 else None)
        exchange.respond(response.status_code, response.headers.get("content-type", ""))
        headers = response.headers.copy()
        # The body is passed on decompressed.
        if headers.pop("content-encoding", None):
            headers.pop("content-length", None)
        metered = self._http.Response(
            response.status_code,
            headers=headers,
            stream=body,
            request=response.request,
            extensions=response.extensions,
            history=response.history,
            default_encoding=response.default_encoding,
        )
        body.owner = weakref.ref(metered)
        return metered


class _Attempt:
    """The reservation of a request on its way. It is replaced if its window ends before the request has a connection."""

    def __init__(self, exchange: Exchange, url: Any, traced: set[tuple[str, bytes]]) -> None:
        self._origin, self._traced, self._is_written = (url.scheme, url.netloc), traced, False
        self.hold(exchange)

    def hold(self, exchange: Exchange) -> None:
        self.exchange = exchange
        exchange.set_sent(True)

    def take(self) -> Exchange:
        """Moves the reservation out. The connection pool keeps this object alive, even if the response is dropped."""
        exchange = self.exchange
        del self.exchange
        return exchange

    def is_known_unwritten(self) -> bool:
        return self._origin in self._traced and not self._is_written

    def observe(self, event: str) -> bool:
        """Notes an event of the connection. Returns True if it has refunded the reservation, and needs a new one."""
        self._traced.add(self._origin)
        self._is_written |= event.endswith(".send_request_headers.started")
        if event not in (_RENEW_AT, _MOVE_AT) or time.time() <= self.exchange.until:
            return False
        if event == _MOVE_AT:
            self.exchange.late()
            return False

        self.exchange.set_sent(False)
        self.exchange.close()
        return True


@functools.cache
def _rate_limit_error(theirs: type) -> Any:
    """Returns a class that is both the SDK's `RateLimitError` and `Denied`."""

    def reduce(error: Denied) -> tuple[object, ...]:
        # This class has no importable name, so it is pickled as a plain `Denied`.
        return Denied, error.args, {name: getattr(error, name) for name in vars(Denied(""))}

    return type("Denied", (theirs, Denied), {"__module__": "quotum", "__reduce__": reduce})


def _endpoint(request: Any) -> tuple[str, str | None] | None:
    """Returns the endpoint and the model in the path, or None if the request runs no model."""
    path = request.url.raw_path.decode("ascii").partition("?")[0]
    if request.method != "POST" or _NO_INFERENCE.search(path):
        return None
    if hosted := _HOSTED.search(path):
        return "/messages", unquote(hosted[1])
    endpoint, deployment = _ENDPOINT.search(path), _AZURE_DEPLOYMENT.search(path)
    return (endpoint[1], unquote(deployment[1]) if deployment else None) if endpoint else None


class _SyncLimited(_Limited):
    def send(self, request: Any, *, stream: bool = False, **keywords: Any) -> Any:
        target = _endpoint(request)
        if target is None:
            return self._inner.send(request, stream=stream, **keywords)
        content, their_trace = request.read(), request.extensions.get("trace")

        def reserve() -> Exchange:
            with self._admitting(request):
                content_type = request.headers.get("content-type", "")
                return cooperatively(lambda: self._gate.reserve(request.url.host, target[0], content_type, content, target[1]))

        def trace(event: str, info: Any) -> None:
            if their_trace is not None:
                their_trace(event, info)
            if attempt.observe(event):
                attempt.hold(reserve())

        attempt = _Attempt(reserve(), request.url, self._traced)
        with self._sending(request, attempt, trace) as outgoing:
            response = self._inner.send(outgoing, stream=True, **keywords)
            if attempt.exchange.has_provider and response.status_code == 429:
                response.read()
        exchange = attempt.take()
        metered = self._incoming(response, exchange, _subclass(_SyncBody, self._http.SyncByteStream)(response, exchange))
        if not stream:
            try:
                metered.read()
            finally:
                metered.close()
        return metered

    def close(self) -> None:
        self._inner.close()


class _AsyncLimited(_Limited):
    async def send(self, request: Any, *, stream: bool = False, **keywords: Any) -> Any:
        target = _endpoint(request)
        if target is None:
            return await self._inner.send(request, stream=stream, **keywords)
        content, their_trace = await request.aread(), request.extensions.get("trace")

        async def reserve() -> Exchange:
            with self._admitting(request):
                content_type = request.headers.get("content-type", "")
                return await self._gate.reserve_async(request.url.host, target[0], content_type, content, target[1])

        async def trace(event: str, info: Any) -> None:
            if their_trace is not None:
                await their_trace(event, info)
            if attempt.observe(event):
                attempt.hold(await reserve())

        attempt = _Attempt(await reserve(), request.url, self._traced)
        with self._sending(request, attempt, trace) as outgoing:
            response = await self._inner.send(outgoing, stream=True, **keywords)
            if attempt.exchange.has_provider and response.status_code == 429:
                await response.aread()
        exchange = attempt.take()
        metered = self._incoming(response, exchange, _subclass(_AsyncBody, self._http.AsyncByteStream)(response, exchange))
        if not stream:
            try:
                await metered.aread()
            finally:
                await metered.aclose()
        return metered

    async def aclose(self) -> None:
        await self._inner.aclose()


class _Body:
    """A response body that the exchange reads before the client does."""

    owner: weakref.ref[Any]

    def __init__(self, response: Any, exchange: Exchange) -> None:
        self._response, self._exchange = response, exchange

    def _copy_elapsed(self) -> None:
        # A mock transport may return a response that is already closed and has no duration.
        with suppress(RuntimeError):
            if (owner := self.owner()) is not None:
                owner.elapsed = self._response.elapsed


class _SyncBody(_Body):
    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self._response.iter_bytes():
                yield self._exchange.read(chunk)
            yield self._exchange.end()
        except Exception as error:
            if _is_broken(error):
                self._exchange.broke()
            raise
        finally:
            self.close()

    def close(self) -> None:
        # The connection is closed first, because closing the exchange releases the request's slot.
        try:
            self._response.close()
        finally:
            self._exchange.close()
        self._copy_elapsed()


class _AsyncBody(_Body):
    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for chunk in self._response.aiter_bytes():
                yield self._exchange.read(chunk)
            yield self._exchange.end()
        except Exception as error:
            if _is_broken(error):
                self._exchange.broke()
            raise
        finally:
            await self.aclose()

    async def aclose(self) -> None:
        try:
            await self._response.aclose()
        finally:
            self._exchange.close()
        self._copy_elapsed()
