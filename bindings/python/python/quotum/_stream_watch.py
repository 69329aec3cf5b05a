"""Wrappers around LiteLLM's stream classes, which report a stream's failure or end to its attempt (docs/decisions/0115).

Invariant: a wrapper changes no chunk and no exception, and an error of its own never reaches LiteLLM.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib
import json
import re
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from typing import Any

import litellm

from . import _private, _settlement, _unreserved
from ._quotum import Pod
from ._stream_failures import Progress, SentAttempt, guarded

__all__ = ["install"]

# Returns the attempt that is being sent with one of LiteLLM's logging objects, or for None that of the current task.
_FindAttempt = Callable[[Any], SentAttempt | None]

# The attribute in which a stream keeps its attempt.
_ATTRIBUTE = "_quotum_attempt"

# The fields of OpenAI's, Anthropic's and Gemini's events that contain generated text.
_TEXT_FIELDS = frozenset({"arguments", "content", "partial_json", "reasoning_content", "refusal", "text", "thinking"})

# The statuses of Anthropic's error types that cost no tokens.
_STATUSES = {"invalid_request_error": 400, "rate_limit_error": 429}

_MAY_BE_LAST = re.compile(rb'"(?:error|message_stop|finishReason|promptFeedback)"')

_MESSAGES_MODULES = (
    "litellm.llms.anthropic.messages.native.streaming_iterator",
    "litellm.llms.anthropic.pass_through.messages.streaming_iterator",  # up to 1.108
)


class _EventError(Exception):
    """An error event in a stream that LiteLLM passes on without parsing it."""

    def __init__(self, error: Mapping[str, Any]) -> None:
        super().__init__(json.dumps({"error": error}, default=str))
        code = error.get("code")
        self.status_code = code if isinstance(code, int) else _STATUSES.get(str(error.get("type")), 500)


class _RawEvents:
    """The events of a stream that LiteLLM does not parse. They are parsed here only if one may end the stream."""

    def __init__(self) -> None:
        self._events: list[bytes | Mapping[str, Any]] = []
        self._partial_line = b""
        self._has_last_event = False

    def read(self, chunk: object, attempt: SentAttempt) -> None:
        """Reads a parsed event, a whole line as text, or any part of the body as bytes."""
        if isinstance(chunk, Mapping):
            self._add(chunk, attempt)
        elif isinstance(chunk, str):
            self._add(chunk.encode(errors="replace"), attempt)
        elif isinstance(chunk, bytes):
            *lines, self._partial_line = (self._partial_line + chunk).split(b"\n")
            for line in lines:
                self._add(line, attempt)

    def _add(self, event: bytes | Mapping[str, Any], attempt: SentAttempt) -> None:
        if isinstance(event, bytes) and not event.startswith(b"data:"):
            return
        self._events.append(event)

        if isinstance(event, bytes) and _MAY_BE_LAST.search(event) is None:
            return
        fields = _parsed(event)
        if isinstance(fields.get("error"), Mapping):
            attempt.fail(_EventError(fields["error"]))
        elif fields.get("type") == "message_stop":
            self._has_last_event = True
            self._note_usage(self._events, attempt)
            attempt.complete()
        elif "candidates" in fields or "promptFeedback" in fields:
            self._has_last_event = True
            self._note_usage([fields], attempt)

    @guarded()
    def _note_usage(self, events: Iterable[bytes | Mapping[str, Any]], attempt: SentAttempt) -> None:
        for usage in _reports(events):
            attempt.note_usage(self, usage)

    def end(self, attempt: SentAttempt) -> None:
        """Handles the end of the body. LiteLLM may log nothing for a stream that ends before its first text."""
        if not self._has_last_event:
            attempt.fail_if_empty(None)
        else:
            attempt.complete()

    def progress(self) -> Progress:
        events = [_parsed(event) for event in self._events]
        return Progress("".join(_texts(events)), Pod.usage(_reports(events)))


def _parsed(event: bytes | Mapping[str, Any]) -> Mapping[str, Any]:
    if isinstance(event, Mapping):
        return event
    try:
        fields = json.loads(event.removeprefix(b"data:"))
    except (ValueError, RecursionError):
        return {}
    return fields if isinstance(fields, Mapping) else {}


def _reports(events: Iterable[bytes | Mapping[str, Any]]) -> list[Any]:
    """Returns Gemini's or Anthropic's usage objects. Only the events that name one are parsed."""
    candidates = (_parsed(event) for event in events if not isinstance(event, bytes) or b'"usage' in event)
    reports = (one.get("usageMetadata") or one.get("usage") or (one.get("message") or {}).get("usage") for one in candidates)
    return [report for report in reports if report]


def _texts(value: object) -> Iterator[str]:
    """Yields the generated text in events of any format."""
    if isinstance(value, list):
        for item in value:
            yield from _texts(item)
    elif isinstance(value, Mapping):
        for name, field in value.items():
            if name in _TEXT_FIELDS and isinstance(field, str):
                yield field
            elif name == "functionCall":
                yield json.dumps(field)
            # Thinking blocks repeat `reasoning_content`.
            elif name not in ("error", "provider_specific_fields", "thinking_blocks"):
                yield from _texts(field)


def _chat_progress(stream: Any) -> Progress:
    choices = [choice.model_dump(warnings=False) for chunk in stream.chunks for choice in chunk.choices]
    return Progress("".join(_texts(choices)) or stream.response_uptil_now)


def _responses_progress(stream: Any) -> Progress:
    response = getattr(stream.completed_response, "response", None)
    # LiteLLM keeps only the length of the reasoning.
    reasoning = "." * getattr(stream, "_generated_reasoning_chars", 0)
    text = stream._generated_content + stream._generated_tool_arguments + reasoning
    return Progress(text, _unreserved.tokens_of(getattr(response, "usage", None)))


def _watched(attempt: SentAttempt, chunks: AsyncIterator[Any]) -> AsyncIterator[Any]:
    events = _RawEvents()
    attempt.add_stream(events.progress)

    async def watch() -> AsyncIterator[Any]:
        try:
            async for chunk in chunks:
                events.read(chunk, attempt)
                yield chunk
            events.end(attempt)
        except Exception as error:
            attempt.fail(error)
            raise
        finally:
            if hasattr(chunks, "aclose"):
                await chunks.aclose()

    return watch()


def _optional_module(name: str) -> Any:
    """Returns a module that older versions of LiteLLM lack, or None."""
    try:
        return importlib.import_module(name)
    except ModuleNotFoundError:
        return None


def _after_init(stream_class: Any, action: Callable[[Any], None]) -> None:
    original = stream_class.__init__

    @functools.wraps(original)
    def initialise(stream: Any, *arguments: Any, **keywords: Any) -> None:
        original(stream, *arguments, **keywords)
        with guarded():
            action(stream)

    stream_class.__init__ = initialise


def _bind_on_init(stream_class: Any, find: _FindAttempt, read_progress: Callable[[Any], Progress]) -> None:
    def bind(stream: Any) -> None:
        attempt = find(stream.logging_obj)
        if attempt is None:
            return
        setattr(stream, _ATTRIBUTE, attempt)

        # The reference is weak, because LiteLLM leaves it to the garbage collector to close some streams.
        reference = weakref.ref(stream)
        attempt.add_stream(lambda: None if (alive := reference()) is None else read_progress(alive))

    _after_init(stream_class, bind)


def _report(stream: Any, error: BaseException) -> None:
    attempt = vars(stream).get(_ATTRIBUTE)
    if attempt is not None:
        attempt.fail(error)


@contextlib.contextmanager
def _reporting(stream: Any) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        _report(stream, error)
        raise


def _watch_chat(find: _FindAttempt) -> None:
    """Covers chat and completions, and every API that LiteLLM translates to chat."""
    stream_class: Any = litellm.CustomStreamWrapper
    fetch, create_chunk = stream_class.fetch_stream, stream_class.chunk_creator

    def reported(method: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(method)
        def call(stream: Any, *arguments: Any, **keywords: Any) -> Any:
            with _reporting(stream):
                return method(stream, *arguments, **keywords)

        return call

    @functools.wraps(create_chunk)
    def chunk_creator(stream: Any, chunk: Any) -> Any:
        usage = chunk.get("usage") if isinstance(chunk, dict) else getattr(chunk, "usage", None)
        if usage is not None and (attempt := vars(stream).get(_ATTRIBUTE)) is not None:
            attempt.note_usage(stream, usage)
        return create_chunk(stream, chunk)

    # Gemini's request is sent only here, and the router calls this before it reads the stream.
    @functools.wraps(fetch)
    async def fetch_stream(stream: Any, *arguments: Any, **keywords: Any) -> Any:
        with _reporting(stream):
            return await fetch(stream, *arguments, **keywords)

    stream_class._handle_stream_fallback_error = reported(stream_class._handle_stream_fallback_error)
    stream_class.fetch_sync_stream = reported(stream_class.fetch_sync_stream)
    stream_class.fetch_stream = fetch_stream
    stream_class.chunk_creator = chunk_creator
    _bind_on_init(stream_class, find, _chat_progress)


def _watch_responses(find: _FindAttempt) -> None:
    stream_class = importlib.import_module("litellm.responses.streaming_iterator").BaseResponsesAPIStreamingIterator
    original, log_completed = stream_class._handle_failure, stream_class._log_completed_response

    @functools.wraps(original)
    def handle_failure(stream: Any, exception: Exception, *arguments: Any, **keywords: Any) -> Any:
        # LiteLLM counts the partial usage here.
        result = original(stream, exception, *arguments, **keywords)
        _report(stream, exception)
        return result

    @functools.wraps(log_completed)
    def log_completed_response(stream: Any, *arguments: Any, **keywords: Any) -> Any:
        attempt, usage = vars(stream).get(_ATTRIBUTE), _responses_usage(stream)
        if attempt is not None and usage is not None:
            # LiteLLM changes the object when it logs it.
            attempt.note_usage(stream, copy.copy(usage))
        return log_completed(stream, *arguments, **keywords)

    stream_class._handle_failure = handle_failure
    stream_class._log_completed_response = log_completed_response
    _bind_on_init(stream_class, find, _responses_progress)


def _chat_usage(stream: Any) -> Any:
    return getattr(litellm.stream_chunk_builder(stream.chunks, messages=stream.messages), "usage", None)


def _responses_usage(stream: Any) -> Any:
    return getattr(getattr(getattr(stream, "completed_response", None), "response", None), "usage", None)


def _report_end(stream_class: Any, method: str, read_usage: Callable[[Any], Any]) -> None:
    """Wraps the method in which a class logs a complete stream. If it is a coroutine function, the caller awaits it."""
    original = getattr(stream_class, method)

    def announce(stream: Any) -> None:
        if (attempt := vars(stream).get(_ATTRIBUTE)) is not None:
            attempt.reports_end = True

    @functools.wraps(original)
    def end(stream: Any, *arguments: Any, **keywords: Any) -> Any:
        if (attempt := vars(stream).get(_ATTRIBUTE)) is not None:
            reference = weakref.ref(stream)
            attempt.end_stream(lambda: None if (alive := reference()) is None else read_usage(alive))
        return original(stream, *arguments, **keywords)

    setattr(stream_class, method, end)
    _after_init(stream_class, announce)


def _watch_ends() -> None:
    """Covers the complete streams that LiteLLM does not log: some rounds, and rejected ones. They must be bound already."""
    responses = importlib.import_module("litellm.responses.streaming_iterator").BaseResponsesAPIStreamingIterator
    _report_end(litellm.CustomStreamWrapper, "_finalize_completed_stream", _chat_usage)
    _report_end(responses, "_log_completed_response", _responses_usage)


def _watch_messages(module: str, find: _FindAttempt) -> None:
    stream_class = importlib.import_module(module).BaseAnthropicMessagesStreamingIterator
    from_response = stream_class.get_async_streaming_response_iterator
    from_events = stream_class.async_sse_wrapper

    def watched(handler: Any, chunks: AsyncIterator[Any]) -> AsyncIterator[Any]:
        with guarded():
            attempt = find(handler.litellm_logging_obj)
            if attempt is not None:
                return _watched(attempt, chunks)
        return chunks

    @functools.wraps(from_response)
    def response_iterator(handler: Any, *arguments: Any, **keywords: Any) -> AsyncIterator[Any]:
        return watched(handler, from_response(handler, *arguments, **keywords))

    # Bedrock's events come this way.
    @functools.wraps(from_events)
    def sse_wrapper(handler: Any, completion_stream: AsyncIterator[Any], *arguments: Any, **keywords: Any) -> Any:
        return from_events(handler, watched(handler, completion_stream), *arguments, **keywords)

    stream_class.get_async_streaming_response_iterator = response_iterator
    stream_class.async_sse_wrapper = sse_wrapper


def _watch_native(find: _FindAttempt) -> None:
    """Covers the calls that newer versions of LiteLLM make in Rust, which are Messages so far."""
    module = _optional_module("litellm.rust_bridge.execution")
    if module is None:
        return
    read_next = module.AsyncStream.__anext__

    def bind(stream: Any) -> None:
        attempt = find(None)
        if attempt is not None:
            events = _RawEvents()
            attempt.add_stream(events.progress)
            setattr(stream, _ATTRIBUTE, (attempt, events))

    @functools.wraps(read_next)
    async def next_chunk(stream: Any) -> Any:
        # The method calls itself, and the inner call must not read the chunk too.
        bound = vars(stream).pop(_ATTRIBUTE, None)
        if bound is None:
            return await read_next(stream)

        attempt, events = bound
        try:
            chunk = await read_next(stream)
        except StopAsyncIteration:
            events.end(attempt)
            raise
        except Exception as error:
            attempt.fail(error)
            raise
        finally:
            setattr(stream, _ATTRIBUTE, bound)
        events.read(chunk, attempt)
        return chunk

    module.AsyncStream.__anext__ = next_chunk
    _after_init(module.AsyncStream, bind)


def _watch_gemini(find: _FindAttempt) -> None:
    def watch(stream: Any) -> None:
        attempt = find(stream.litellm_logging_obj)
        if attempt is not None:
            stream.stream_iterator = _watched(attempt, stream.stream_iterator)

    module = importlib.import_module("litellm.google_genai.streaming_iterator")
    _after_init(module.AsyncGoogleGenAIGenerateContentStreamingIterator, watch)


def _watch_deadlines(find: _FindAttempt) -> None:
    """Covers `stream_ttft_timeout`, at which newer routers cancel a stream or its call, and call no hook."""
    module = _optional_module("litellm.router_rust.invoke.streaming")
    original = getattr(module, "_first_output_expired", None)
    if original is None:
        return

    @functools.wraps(original)
    def expired(routed: Any, *arguments: Any, **keywords: Any) -> Any:
        error = original(routed, *arguments, **keywords)
        with guarded():
            # Without the proxy, the router does not know the logging object.
            log = routed.kwargs.get("litellm_logging_obj")
            attempt = find(log)
            if attempt is not None and (log is not None or attempt.trace_id == routed.kwargs.get("litellm_trace_id")):
                attempt.abort(error)
        return error

    module._first_output_expired = expired


def _watch_checks(find: _FindAttempt) -> None:
    """Covers `post_call_rules` and the check of a JSON schema. If they reject a response, no hook gets it."""
    module: Any = importlib.import_module("litellm.utils")
    original = module.post_call_processing

    @functools.wraps(original)
    def check(*arguments: Any, **keywords: Any) -> Any:
        try:
            return original(*arguments, **keywords)
        except Exception:
            with guarded():
                request = keywords["optional_params"]
                attempt = find(request.get("litellm_logging_obj"))
                answer = _settlement.answer_of_response(request, keywords["original_response"])
                if attempt is not None and answer is not None:
                    attempt.settle(answer)
            raise

    module.post_call_processing = check


def install(find: _FindAttempt) -> None:
    """Wraps the stream classes. A stream for which `find` returns no attempt is left alone."""
    _private.watch_streams("chat", [_watch_chat], find)
    _private.watch_streams("Responses", [_watch_responses], find)
    _private.watch_ends(_watch_ends)
    _private.watch_checks(_watch_checks, find)
    _private.watch_streams("Messages", [functools.partial(_watch_messages, module) for module in _MESSAGES_MODULES], find)
    _private.watch_streams("Messages", [_watch_native], find)
    _private.watch_streams("Gemini's API", [_watch_gemini], find)
    _private.watch_streams("a model with stream_ttft_timeout", [_watch_deadlines], find)
