"""LiteLLM's limits, held over all pods of a proxy: `callbacks: ["quotum.litellm.handler"]`.

Knows LiteLLM's hooks, where its users write limits, and what a request says. Must not know how a
limit decides: that is the pod's. The invariants it keeps: no request leaves for a deployment with
limits without a reservation there; a reservation is settled with what was used, or stays charged;
and an error of its own refuses the request instead of letting it pass unlimited.

What it uses of LiteLLM beside the hooks is in `_private.py`; docs/litellm.md has which versions were tried.
"""

from __future__ import annotations

import asyncio
import atexit
import multiprocessing
import multiprocessing.util
import os
import threading
from typing import Any

import litellm

# OpenAI's SDK imports this at the first request, after the last hook: 0.4 s, and 3 s on a busy machine, in
# which a window can end.
import openai.resources  # noqa: F401
from litellm.integrations.custom_logger import CustomLogger

from . import _caller_limits, _candidates, _file_check, _in_flight, _installation, _metrics, _middleware, _notices, _parallel, _preset, _private, _reports, _routers, _shutdown, _state, _stream_failures, _stream_finalizer, _stream_watch, _sync, _watch
from ._admission import Admission
from ._denied import Denied
from ._deployments import Deployments
from ._endings import Endings
from ._quotum import Pod
from ._refusals import refusal as _refusal
from ._sending import Sending

__all__ = ["handler"]


class Callback(CustomLogger):
    """The hooks. `handler` is the one instance of a process."""

    def __init__(self) -> None:
        super().__init__()
        # A missing hook and wrong settings end LiteLLM's start here, with a sentence.
        _private.require_hooks(name for name in vars(Callback) if not name.startswith("_") and name != "async_close_proxy")
        overruns = os.environ.get("QUOTUM_OVERRUNS")
        if overruns and overruns not in ("repay", "prevent"):
            raise ValueError(f"QUOTUM_OVERRUNS: {overruns!r} is not valid. Use `repay` to reserve a request's expected usage in its caller's token limits, or `prevent` to reserve its upper bound.")
        preset = _preset.of_file(_private.server_config()) if _routers.server() is not None else None
        self.pod = Pod(repays_overruns=overruns == "repay" if overruns else None, preset=preset)
        where = os.environ.get("QUOTUM_CALLERS") or "fleet"
        if where not in ("fleet", "pod"):
            raise ValueError(f"QUOTUM_CALLERS: {where!r} is not valid. Use `fleet` to share key, user and team limits across pods, or `pod` to enforce them on each pod separately.")
        self.holds_callers = where == "fleet"
        reporter, parallel = _reports.Reporter(self.pod), _parallel.ParallelLimits(self.pod)
        caller_limits = _caller_limits.CallerLimits(self.pod) if self.holds_callers else None
        self._deployments = Deployments(self.pod, reporter, parallel, self.holds_callers)
        if _routers.server() is not None and not _private.is_collector():
            self._deployments.mistakes_of_file = _file_check.at_start(self.pod)
        self._admission = Admission(self._deployments, reporter, parallel, caller_limits)
        self._endings = Endings(self._deployments, reporter, caller_limits)
        self._sending = Sending(self._deployments, reporter, self._admission, self._endings)
        _private.install_middleware(_middleware.Middleware)
        _stream_finalizer.skip_unused_restore()
        self._last_filter = _candidates.LastFilter(self, self._admission.choose)
        self._watcher = _watch.Watcher(self._poll)
        self._has_seen_models = False
        if multiprocessing.parent_process() is None:
            atexit.register(self.pod.leave)
        else:
            # A worker: multiprocessing ends it without what is registered with atexit.
            multiprocessing.util.Finalize(None, self.pod.leave, exitpriority=0)
        self._metrics = _metrics.register(self.pod, getattr(self, "_metrics", None))
        # The server loads callbacks in each worker's own event loop, after the fork.
        # Its collector serves no requests, and must not take a pod's share from the container that does.
        if asyncio._get_running_loop() is not None and _routers.server() is not None and not _private.is_collector():
            _private.end_in_order()
            _shutdown.end_waiting_at_sigterm()
            self._watcher.start_in_loop()

    async def async_close_proxy(self) -> None:
        """LiteLLM 1.112 and later: the requests are answered, and their events have run."""
        await asyncio.to_thread(self.pod.leave)

    def _poll(self, joins_empty: bool) -> bool:
        """Declares the models that have changed. Returns whether the pod has joined: one without traffic is a member too."""
        if _routers.server() is not None:
            _installation.install_once(self)
        if self not in litellm.callbacks:
            if joins_empty and _routers.server() is not None:
                _notices.not_installed(_installation.ADVICE)
            return False
        deployments = self._deployments.poll(joins_empty)
        if deployments and not self._has_seen_models:
            self._has_seen_models = True
            if _routers.server() is not None:
                _notices.ignored_preset(_private.server_config(), self.pod.preset)
                self._last_filter.move_last()
                _private.try_all(_private.router())
        if any(map(_private.counts_twice, _private.routers())):
            _notices.counted_twice()
        return self._deployments.is_declared

    # --- before the call: reserve

    async def async_pre_call_hook(self, user_api_key_dict: Any, cache: Any, data: dict[str, Any], call_type: str) -> None:
        """LiteLLM calls this once a request, before its router. The reservation lasts until an attempt has reached an upstream."""
        if call_type == _caller_limits.TOOL_CALL:
            # It may be part of a model's request, whose state must stay. No later hook would settle it, and it uses no tokens.
            payment = await self._admission.pay(user_api_key_dict, data, call_type, False)
            _caller_limits.end(self.pod, _state.held(payment), "rejected")
            return
        self._last_filter.move_last()
        if _routers.server() is not None:
            self._watcher.start_in_loop()
        await self._admission.start_request(user_api_key_dict, data, call_type)

    async def async_filter_deployments(
        self,
        model: str,
        healthy_deployments: list[Any],
        messages: list[Any] | None,
        request_kwargs: dict[str, Any] | None = None,
        parent_otel_span: Any = None,
    ) -> list[Any]:
        return await self._last_filter.in_owners_turn(model, healthy_deployments, messages, request_kwargs or {})

    async def async_pre_call_check(self, deployment: dict[str, Any], parent_otel_span: Any) -> None:
        await self._admission.check(deployment)

    def pre_call_check(self, deployment: dict[str, Any]) -> None:
        try:
            _sync.check(self._deployments, deployment)
        except Denied as denied:
            raise _refusal(str(deployment.get("model_name")), denied) from None

    async def async_pre_call_deployment_hook(self, kwargs: dict[str, Any], call_type: Any) -> dict[str, Any] | None:
        return await self._sending.before_sending(kwargs, call_type)

    def log_pre_api_call(self, model: Any, messages: Any, kwargs: Any) -> None:
        """The last that LiteLLM calls before it connects."""
        self._sending.note_written(kwargs)

    # --- after the call: settle

    async def async_post_call_success_deployment_hook(self, request_data: Any, response: Any, call_type: Any) -> None:
        self._endings.attempt_succeeded(request_data, response, call_type)

    async def async_log_success_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        await self._endings.success_logged(kwargs, response_obj)

    def log_success_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        self._endings.sync_success_logged(kwargs, response_obj)

    def log_failure_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        self._endings.sync_failure_logged(kwargs)

    async def async_log_failure_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        _in_flight.logged(kwargs)

    async def async_post_call_failure_deployment_hook(
        self, request_data: Any, exception: Exception, call_type: Any, fallback_depth: int | None = None
    ) -> None:
        self._endings.attempt_failed(request_data, exception)

    async def async_post_call_failure_hook(
        self, request_data: Any, original_exception: Exception, user_api_key_dict: Any, traceback_str: str | None = None
    ) -> None:
        await self._endings.request_failed(request_data, original_exception, user_api_key_dict)


def _after_fork() -> None:
    """Gives a forked child its own connection to the pod. The parent's stays referenced, because its locks may be held."""
    handler._deployments.declaring = threading.RLock()
    if _routers.server() is None and (handler._deployments.is_declared or _routers.live()):
        _inherited.append(handler.pod)
        litellm.callbacks = [one for one in litellm.callbacks if one is not handler._last_filter]
        Callback.__init__(handler)


def _active() -> Callback | None:
    return next((one for one in litellm.callbacks if isinstance(one, Callback)), None)


def _attempt_of_stream(log: Any) -> _stream_failures.SentAttempt | None:
    if log is None:
        return _state.sent.get()
    if (hooks := _active()) is not None:
        hooks._endings.expect_sync_stream(log)
    return _stream_failures.attempt_of(log)


handler = Callback()
_inherited: list[Pod] = []
os.register_at_fork(before=lambda: handler._deployments.declaring.acquire(), after_in_parent=lambda: handler._deployments.declaring.release(), after_in_child=_after_fork)
if not _private.is_collector():
    _routers.track(lambda: handler._watcher.start_in_thread())
_sync.install(lambda: hooks._deployments if (hooks := _active()) is not None else None)
_stream_watch.install(_attempt_of_stream)
