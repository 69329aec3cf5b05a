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
import contextvars
import functools
import hashlib
import json
import logging
import math
import multiprocessing
import multiprocessing.util
import os
import random
import threading
import weakref
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import litellm

# OpenAI's SDK imports this at the first request, after the last hook: 0.4 s, and 3 s on a busy machine, in
# which a window can end.
import openai.resources  # noqa: F401
from litellm.integrations.custom_logger import CustomLogger

from . import _callers, _caller_limits, _calls, _candidates, _declarations, _free_calls, _hosts, _in_flight, _late, _middleware, _notices, _parallel, _payment, _preset, _private, _refusals, _reports, _request_body, _routers, _settlement, _shared_upstreams, _shutdown, _sizing, _stream_failures, _stream_finalizer, _stream_watch, _sync, _unreserved, _waiting, _watch, _websocket
from ._candidates import id_of as _id, order_of as _order
from ._refusals import refusal as _refusal
from ._denied import Denied
from ._quotum import Body, Pod
from ._settlement import LEARNS as _LEARNS, PAYING as _PAYING, STASH as _STASH, Attempt as _Attempt, outcome as _outcome

__all__ = ["handler"]

_log = logging.getLogger("quotum")

_LIMITS = ("tpm", "rpm", "itpm", "otpm")
# Per day; LiteLLM looks for them in litellm_params alone.
_DAILY = ("tpd", "rpd")
# The position of `max_parallel_requests` in the result of `_limits`.
_SLOTS = len(_LIMITS + _DAILY)

# Set for the failure event of a synchronous call, which no other hook settles.
_SYNC = "quotum_sync"

# Whether LiteLLM calls us between its pick and the request, when it can still be refused.
_HAS_LAST_HOOK = hasattr(CustomLogger, "async_pre_call_deployment_hook")


# A call's running attempt. If LiteLLM picks its deployment, how to size it there, and how many it picks from.
_attempt: _calls.Variable[_Attempt | None] = _calls.Variable(None)
_asked: _calls.Variable[tuple[_sizing.Sizer, int] | None] = _calls.Variable(None)
# The priority of who asks, among those that share a deployment's limits, and what tells it from others with that one.
_asker: contextvars.ContextVar[tuple[str | None, str | None]] = contextvars.ContextVar("quotum_asker", default=(None, None))
# Whether the request may wait if no deployment has room. That needs its router, which knows its fallbacks.
_waits: contextvars.ContextVar[bool] = contextvars.ContextVar("quotum_waits", default=False)
_journey: _calls.Variable[_waiting.Journey | None] = _calls.Variable(None)
# Whether the request runs a model, as opposed to reading a stored resource, for example.
_takes_slot: _calls.Variable[bool] = _calls.Variable(True)
# The rejection of this request's first attempt, and its model.
_rejected: _calls.Variable[tuple[Denied, str] | None] = _calls.Variable(None)
# What the request holds of its caller's limits, through all of its attempts.
_paying: _calls.Variable[_payment.Payment | None] = _calls.Variable(None)

_sent: _calls.Variable[_stream_failures.SentAttempt | None] = _calls.Variable(None)


class Callback(CustomLogger):
    """The hooks. `handler` is the one instance of a process."""

    def __init__(self) -> None:
        super().__init__()
        # Wrong settings end LiteLLM's start here, with a sentence.
        overruns = os.environ.get("QUOTUM_OVERRUNS")
        if overruns and overruns not in ("repay", "prevent"):
            raise ValueError(f"QUOTUM_OVERRUNS: {overruns!r} is not valid. Use `repay` to reserve a request's expected usage in its caller's token limits, or `prevent` to reserve its upper bound.")
        preset = _preset.of_file(_private.server_config()) if _routers.server() is not None else None
        self.pod = Pod(repays_overruns=overruns == "repay" if overruns else None, preset=preset)
        # Of each deployment: what is declared of it.
        self._limits: dict[str, tuple[Any, ...]] = {}
        self._declared = _declarations.Declarations(self.pod)
        self._reporter = _reports.Reporter(self.pod)
        self._declaring = threading.RLock()
        self._deletions = _watch.Deletions()
        self._names: dict[str, str] = {}
        # The deployments that get no traffic, because they have a limit of 0 or an invalid setting.
        self._closed: set[str] = set()
        self._is_declared = False
        where = os.environ.get("QUOTUM_CALLERS") or "fleet"
        if where not in ("fleet", "pod"):
            raise ValueError(f"QUOTUM_CALLERS: {where!r} is not valid. Use `fleet` to share key, user and team limits across pods, or `pod` to enforce them on each pod separately.")
        self._holds_callers = where == "fleet"
        self._caller_limits = _caller_limits.CallerLimits(self.pod)
        self._parallel = _parallel.ParallelLimits(self.pod)
        _private.install_middleware(_middleware.Middleware)
        _stream_finalizer.skip_unused_restore()
        self._last_filter = _candidates.LastFilter(self, self._choose)
        # What is said once.
        self._is_passed_on = False
        self._is_unlimited = False
        self._watcher = _watch.Watcher(self._poll)
        self._has_seen_models = False
        if multiprocessing.parent_process() is None:
            atexit.register(self.pod.leave)
        else:
            # A worker: multiprocessing ends it without what is registered with atexit.
            multiprocessing.util.Finalize(None, self.pod.leave, exitpriority=0)
        self._metrics = _register_metrics(self.pod, getattr(self, "_metrics", None))
        # The server loads callbacks in each worker's own event loop, after the fork.
        # Its collector serves no requests, and must not take a pod's share from the container that does.
        if asyncio._get_running_loop() is not None and _routers.server() is not None and not _private.is_collector():
            _private.end_in_order()
            _shutdown.end_waiting_at_sigterm()
            self._watcher.start_in_loop()

    async def async_close_proxy(self) -> None:
        """LiteLLM 1.112 and later: the requests are answered, and their events have run."""
        await asyncio.to_thread(self.pod.leave)

    # --- which deployments there are

    def _poll(self, joins_empty: bool) -> bool:
        """Declares the models that have changed. Returns whether the pod has joined: one without traffic is a member too."""
        if self not in litellm.callbacks and _routers.server() is None:
            return False
        with self._declaring:
            deployments = _model_list()
            self._parallel.refresh()
            limits = {self._name(one): _limits(one, self._parallel) for one in deployments}
            deleted = self._deletions.after_poll(limits)
            for name in deleted:
                self._declared.remove(name)
                self._limits.pop(name, None)
            if deleted or (joins_empty and not self._is_declared) or any(self._limits.get(name) != limits[name] for name in limits):
                self._declare(deployments)
        if deployments and not self._has_seen_models:
            self._has_seen_models = True
            if _routers.server() is not None:
                _notices.ignored_preset(_private.server_config(), self.pod.preset)
                self._last_filter.move_last()
                _private.try_all(_private.router())
        if any(map(_private.counts_twice, _private.routers())):
            _notices.counted_twice()
        return self._is_declared

    def _declare(self, deployments: Iterable[Mapping[str, Any]]) -> None:
        """Tells the pod which deployments there are, with limits in LiteLLM's three places."""
        with self._declaring:
            self._declare_locked(deployments)

    def _declare_locked(self, deployments: Iterable[Mapping[str, Any]]) -> None:
        # Of two with one name, the later is the one that a request is about.
        deployments = list(deployments)
        by_name = {self._name(deployment): deployment for deployment in deployments}
        # The earlier is the one in the config. A request's copy of a wildcard has the model that its client wrote.
        self._reporter.models = self._reporter.models | {self._name(one): str(one.get("model_name")) for one in reversed(deployments)}
        # The server may have started after this module was imported.
        _private.install_middleware(_middleware.Middleware)
        _notices.check_budgets(by_name.values(), _private.has_provider_budgets())
        self._parallel.load(by_name.values())
        limits = {name: _limits(deployment, self._parallel) for name, deployment in by_name.items()}
        for name, its in limits.items():
            if its[-1] and not _payment.applies_without_limits(its[-1]) and not _is_limited(its) and self._limits.get(name) != its:
                model = by_name[name].get("model_name")
                _log.warning("A deployment of %s has model_info.quotum but no limit, so it has no effect apart from its waits and its callers' reservations. Set tpm, rpm or max_parallel_requests.", model)
            if not _is_limited(its):
                self._declared.remove(name)
        paused = {name for name in limits if _is_paused(limits[name])}
        models = {name: one.get("model_name") for name, one in by_name.items() if _is_limited(limits[name]) and name not in paused}
        classes = {"priorities": _callers.priorities()} if self._holds_callers else {}
        hints = _shared_upstreams.hints({name: by_name[name] for name in models})
        self._declared.hints |= {name: hints.get(name) for name in models}
        self._declared.update(models, lambda name: _declared(name, by_name[name], limits[name]) | classes | {"model_name": self._reporter.models[name]})
        for hint in hints.values():
            _notices.hint(hint["why"], hint["resolve"])
        for name in sorted(paused - self._reporter.blocked):
            _log.warning("The deployment %r of the model %r has a limit of 0, so quotum %s it no requests.", name, by_name[name].get("model_name"), "would send" if self.pod.is_dry_run else "sends")
        self._reporter.blocked = (self._reporter.blocked - limits.keys()) | paused | self._declared.problems.keys()
        self._closed = set() if self.pod.is_dry_run else self._reporter.blocked
        self._limits.update(limits)
        self._is_declared = True

    def _limited(self, deployments: Iterable[Mapping[str, Any]]) -> list[str]:
        """Returns the names of those that have limits, once the pod knows all of them as they are."""
        names = []
        self._parallel.refresh()
        for deployment in deployments:
            name = self._name(deployment)
            limits = _limits(deployment, self._parallel)
            if self._limits.get(name) != limits:
                self._declare([*_model_list(), deployment])
                limits = self._limits[name]
            if _is_limited(limits):
                names.append(name)
        return names

    def _usable(self, deployments: Sequence[Any]) -> dict[str, Any]:
        """Returns the deployments of a synchronous call by name, or nothing if none has limits."""
        if not (limited := self._limited(deployments)):
            return {}
        usable = {name: one for one in deployments if (name := self._name(one)) not in self._closed}
        if not usable:
            raise self._why_closed(limited[0])
        return usable

    def _open_levels(self, deployments: Sequence[Any]) -> list[dict[str, Any]]:
        """Returns deployments by name in the order in which they are asked, without the closed ones."""
        self._limited(deployments)
        return [{name: one for one in level if (name := self._name(one)) not in self._closed} for level in _levels(deployments, {})]

    def _name(self, deployment: Mapping[str, Any]) -> str:
        """Returns the name that all pods have for a deployment.

        An id that LiteLLM made is a hash of everything, keys and all: it may differ between pods.
        """
        about = deployment.get("model_info") or {}
        number = str(about.get("original_model_id") or about.get("id") or "")
        name = self._names.get(number)
        if name is not None:
            return name
        with self._declaring:
            return self._names.get(number) or self._new_name(number, deployment)

    def _new_name(self, number: str, deployment: Mapping[str, Any]) -> str:
        name = number
        if not number or (len(number) == 64 and all(digit in "0123456789abcdef" for digit in number)):
            params = deployment.get("litellm_params") or {}
            base = str(params.get("api_base") or params.get("base_url") or "").split("?")[0]
            model = str(deployment.get("model_name"))
            parts = "\0".join((model, str(params.get("model")), base))
            name = first = f"{model}-{hashlib.sha256(parts.encode()).hexdigest()[:16]}"
            # Those that differ in nothing but their key are told apart by their order.
            taken = set(self._names.values())
            if name in taken and number in (listed := {_id(one) for one in _model_list()}):
                # A changed limit changes the generated id, and must not change the name.
                taken = {known for other, known in self._names.items() if other in listed}
            for more in range(2, len(taken) + 3):
                if name not in taken:
                    break
                name = f"{first}-{more}"
        self._names[number] = name
        return name

    # --- before the call: reserve

    async def async_pre_call_hook(self, user_api_key_dict: Any, cache: Any, data: dict[str, Any], call_type: str) -> None:
        """LiteLLM calls this once a request, before its router. The reservation lasts until an attempt has reached an upstream."""
        if call_type == _caller_limits.TOOL_CALL:
            # It may be part of a model's request, whose state must stay. No later hook would settle it, and it uses no tokens.
            _caller_limits.end(self.pod, _held(await self._pay(user_api_key_dict, data, call_type, False)), "rejected")
            return
        self._last_filter.move_last()
        response = _refusals.current.get()
        if response is not None and (earlier := _paying.get()) is not None:
            # After a rejection by its own limiter, LiteLLM runs the hooks again for a fallback.
            earlier.refund_unless_attempted()
        _calls.start_request(data)
        _unreserved.auth.set(user_api_key_dict)
        if _routers.server() is not None:
            self._watcher.start_in_loop()
        _takes_slot.set(_parallel.takes_slot(str(call_type)))
        _asker.set(_callers.asker(user_api_key_dict) if self._holds_callers else (None, None))
        router = _private.router()
        falls_back = router is not None and _private.falls_back(router, data)
        _waits.set(router is not None)
        _journey.set(journey := _waiting.Journey(self, router, data, falls_back))
        if response is not None and _takes_slot.get():
            self._reporter.arrived(response.counted, user_api_key_dict, data.get("model"))
        if response is not None and not self.pod.is_dry_run:
            response.remaining.pod, response.remaining.callers = self.pod, {}
            response.remaining.deployments = lambda: self._declarations_of(router, journey.call.model)
        payment, task = await self._pay(user_api_key_dict, data, call_type, falls_back), asyncio.current_task()
        _paying.set(payment)
        _private.carry(data, _PAYING, _held(payment))
        if payment is not None and task is not None:
            task.add_done_callback(payment.task_ended)

    def _declarations_of(self, router: Any, model: str) -> list[Mapping[str, Any]]:
        group = _private.may_serve(router, {"model": model, "disable_fallbacks": True}) if router is not None else []
        return [found for one in group if (found := self._declared.valid.get(self._name(one)))]

    async def _pay(self, who: Any, data: dict[str, Any], call_type: str, falls_back: bool) -> _payment.Payment | None:
        """Reserves in the caller's limits."""
        if not self._holds_callers:
            return None
        model = str(data.get("model") or "")
        try:
            if not self._is_declared and self._caller_limits.parallel_limit(who):
                self._declare(_model_list())
            limits = await self._caller_limits.find(who, data, call_type, falls_back)
            if not limits:
                return None
            if not self._is_declared:
                self._declare(_model_list())
            router = _private.router()
            serving = _private.may_serve(router, data) if router is not None and call_type != _caller_limits.TOOL_CALL else []
            by_name = {self._name(deployment): deployment for deployment in serving}
            # `_limited` also declares those that have changed.
            limited = self._limited(serving)
            unlimited = {name: (_model(one), self._limits.get(name, (None,))[-1]) for name, one in by_name.items() if name not in limited}
            payment = _payment.Payment(self.pod, limits, self._sizer(model, data, data.get("messages")).largest(by_name), list(by_name), unlimited, self._journey().stopwatch, data.get("stream") is True, bool(data.get("background")))
            await payment.reserve(waits=True)
            if call_type != _caller_limits.TOOL_CALL and (response := _refusals.current.get()) is not None:
                response.remaining.callers = limits
            return payment
        except Denied as denied:
            raise _refusal(model, denied) from None
        except Exception as error:
            self._reject_for_error(model, error)
            return None

    async def async_filter_deployments(
        self,
        model: str,
        healthy_deployments: list[Any],
        messages: list[Any] | None,
        request_kwargs: dict[str, Any] | None = None,
        parent_otel_span: Any = None,
    ) -> list[Any]:
        return await self._last_filter.in_owners_turn(model, healthy_deployments, messages, request_kwargs or {})

    async def _choose(self, call: _candidates.Call) -> list[Any]:
        _calls.for_routing(call.kwargs)
        if not _takes_slot.get() or _free_calls.is_counting():
            return call.deployments
        _settlement.forget_rounds(call.kwargs)
        if _unreserved.auth.get() is None and _routers.server() is None and _routers.live() and call.deployments:
            _private.select_router(_id(call.deployments[0]))
            _waits.set(_private.router() is _routers.current())
        model, steering, rejected = call.model, _private.steering(call.kwargs), _rejected.get()
        if steering.order is not None and rejected is not None and rejected[1] == model:
            # After a rejection LiteLLM tries each further `order`, and reports the last one's error. The first attempt has
            # already tried all that it may use, and its rejection names the deployment that has room first.
            raise _refusal(model, rejected[0])
        _rejected.set(None)
        _check_client(model)
        _in_flight.supersede(call.kwargs)
        _stream_failures.supersede(call.kwargs)
        await self._pay_for_retry(model, waits=True)
        try:
            return await self._filter(call)
        except Denied as denied:
            if steering.order is None and not steering.excluded and not steering.failed:
                _rejected.set((denied, model))
            raise _refusal(model, denied) from None
        except Exception as error:
            if not _HAS_LAST_HOOK:
                self._reject_for_error(model, error)
            if not self._is_passed_on:
                self._is_passed_on = True
                _log.warning("Cannot check limits before LiteLLM selects a deployment: %s. They are enforced afterwards (behind LiteLLM's pick), so a full deployment is not skipped.", error, exc_info=error)
            # The hook before the call asks nothing of LiteLLM's router. It reserves, or refuses.
            return call.deployments

    async def _pay_for_retry(self, model: str, waits: bool) -> None:
        """Reserves in the caller's token limits again, if an earlier attempt has used the reservation."""
        payment = _paying.get()
        try:
            if payment is not None:
                await payment.reserve(waits)
        except Denied as denied:
            raise _refusal(model, denied, in_retry_loop=True) from None
        except Exception as error:
            self._reject_for_error(model, error)

    async def _filter(self, call: _candidates.Call) -> list[Any]:
        model, deployments, kwargs = call.model, call.deployments, call.kwargs
        self._supersede()
        _asked.set(None)
        journey = (_journey.get() if _calls.is_request() else None) or _waiting.of_routed_call(self, _private.router(), call, _waits.get())
        _journey.set(journey)
        current = journey.enter(call)
        call, deployments = journey.call, journey.call.deployments
        limited = self._limited(current)
        if not limited:
            journey.release()
            return deployments
        router, waits = _private.router(), _waits.get()
        sizer = self._sizer(model, kwargs, call.messages, not _calls.is_request() and _request_body.are_embedders(deployments))
        allowed = None if router is None else await _candidates.allowed(router, call)
        if allowed == []:
            # LiteLLM will say so itself.
            _asked.set((sizer, 1))
            return deployments
        deployments = allowed or deployments
        if self._closed:
            deployments = [deployment for deployment in deployments if self._name(deployment) not in self._closed]
            if not deployments:
                raise self._why_closed(limited[0])
        for deployment in deployments:
            self._parallel.lift_own_count(deployment)
        if router is None or not _private.picks_by_weight(router, model, kwargs):
            # It must not wait at a deployment that LiteLLM drops afterwards.
            waits = waits and (allowed is not None or len(deployments) == 1 or not _private.filters_later(router, kwargs))
            by_name = {self._name(deployment): deployment for deployment in deployments}
            room = [] if journey.has_reserved(by_name) else await _sizing.rooms(self.pod, sizer.groups(by_name), _asker.get(), waits)
            # A request without a choice reserves here, where it can also wait for its fallbacks.
            if len(room) > 1 or (room and not (waits and journey.falls_back)):
                _asked.set((sizer, len(room)))
                return [by_name[name] for name in room]
        levels = _levels(deployments, kwargs)
        if not levels:
            # LiteLLM will say so itself.
            return deployments
        by_name = {self._name(deployment): deployment for level in levels for deployment in level}
        size, alike = await _sizing.with_most_room(self.pod, sizer.groups(by_name), list(by_name), _asker.get(), journey.has_reserved)
        names = [{name: _id(deployment) for deployment in level if (name := self._name(deployment)) in alike} for level in levels]
        attempt = await self._admit(names, size.api, size.body, waits)
        attempt.size = size
        return [by_name[attempt.deployment]]

    async def async_pre_call_check(self, deployment: dict[str, Any], parent_otel_span: Any) -> None:
        asked = _asked.get()
        if asked is None:
            return
        model = str(deployment.get("model_name"))
        try:
            attempt, name = _attempt.get(), self._name(deployment)
            if self._limited([self._journey().current(deployment) or deployment]) and (attempt is None or attempt.deployment != name):
                # Losing a race for the last slot is normal under load, and worth a wait.
                await self._reserve_size(name, _id(deployment), asked[0].at(deployment), _waits.get() and (asked[1] == 1 or self._has_slots([name])))
        except Denied as denied:
            # Another deployment had room a moment ago: LiteLLM may try again.
            raise _refusal(model, denied, retry=asked[1] > 1, in_retry_loop=asked[1] > 1) from None
        except Exception as error:
            self._reject_for_error(model, error)

    def pre_call_check(self, deployment: dict[str, Any]) -> None:
        try:
            _sync.check(self, deployment)
        except Denied as denied:
            raise _refusal(str(deployment.get("model_name")), denied) from None

    async def async_pre_call_deployment_hook(self, kwargs: dict[str, Any], call_type: Any) -> dict[str, Any] | None:
        about, model = kwargs.get("model_info"), str(kwargs.get("model"))
        about = about if isinstance(about, Mapping) else {}
        _calls.for_sending(kwargs, about.get("id"))
        _stream_failures.start_round(kwargs)
        _check_client(model)
        await self._before_sending(kwargs, about, call_type)
        if (payment := _paying.get()) is not None:
            _private.carry(kwargs, _PAYING, payment.held)
        self._expect_stream(kwargs.get("litellm_logging_obj"), _attempt.get(), payment)
        if _calls.is_request() and (response := _refusals.current.get()) is not None:
            self._reporter.routed(response.counted, self._names.get(str(about.get("original_model_id") or about.get("id")), ""))
        try:
            return self._journey().changes.updated(self._names.get(str(about.get("original_model_id") or about.get("id")), ""), kwargs)
        except Denied as denied:
            if (attempt := _attempt.get()) is not None:
                attempt.sent = False
            self._supersede()
            raise _refusal(model, denied) from None

    def _expect_stream(self, log: Any, attempt: _Attempt | None, payment: _payment.Payment | None) -> None:
        """Lets the stream that this attempt may open settle its reservations if it fails."""
        if log is None:
            return
        response = _refusals.current.get() if _calls.is_request() else None
        # A cycle through the logging object would keep the request's body in memory.
        find_response = weakref.ref(response) if response is not None else lambda: None

        event = log.model_call_details

        def on_error(error: BaseException) -> None:
            self._report_failure(event, error)
            if (http := find_response()) is not None:
                http.attempt_failed(error)
            if attempt is not None:
                self._tell(attempt, _private.provider_error(error))

        sent = _stream_failures.SentAttempt(self.pod, log, attempt.number if attempt else None, payment, on_error)
        _stream_failures.attach(log, sent)
        _sent.set(sent)
        if response is not None:
            response.attempt = sent

    async def _before_sending(self, kwargs: dict[str, Any], about: Mapping[str, Any], call_type: Any) -> None:
        embeds = not _calls.is_request() and "embedding" in str(call_type)
        runs_model, payment = _runs_model(call_type), _paying.get()
        if payment is not None:
            if runs_model and payment.may_resize(call_type):
                payment.resize(self._size_when_sent(kwargs, call_type, embeds))
            await self._pay_for_retry(str(kwargs.get("model")), waits=False)
            payment.start_attempt(_private.log_entry(kwargs))
        elif _calls.is_request() or _websocket.current.get() is not None:
            _private.carry(kwargs, _PAYING, ())
        if not runs_model:
            self._supersede()
            return
        if not about.get("id"):
            return
        model, has_choice = str(kwargs.get("model")), False
        try:
            attempt, number = _attempt.get(), str(about.get("original_model_id") or about["id"])
            name, socket = self._names.get(number), _websocket.current.get()
            if socket is not None and attempt is None and name is not None and socket.deployment == name and "websocket" not in kwargs:
                # LiteLLM sends a turn over HTTP if the provider has no WebSocket. The turn has its reservation.
                _private.carry(kwargs, _STASH, 0)
                return
            if attempt is None or attempt.deployment != name:
                # No filter reserved for it: nobody has looked at its limits as they are now.
                name = self._unfiltered(number, kwargs)
            if name is None:
                # It goes where nothing is limited; what was reserved elsewhere is not used.
                self._supersede()
                _in_flight.supersede(kwargs)
                return
            if attempt is not None and (attempt.deployment != name or (attempt.hold is not None and attempt.hold.is_released())):
                # It was reserved elsewhere, or this is a further round of a call whose earlier round has ended.
                attempt = None
            size = self._size_when_sent(kwargs, call_type, embeds)
            reserved = attempt.size if attempt is not None and attempt.call_type in (None, call_type) else None
            has_grown = reserved is not None and size.exceeds(reserved)
            if attempt is not None and attempt.sent and not has_grown:
                # LiteLLM has translated the call to another API: one reservation is enough.
                _settlement.carry_reservation(kwargs, attempt.number)
                return
            if attempt is None or attempt.is_late() or embeds or has_grown:
                # The request names its deployment, or something after the filter picked another one,
                # or it lay so long that the upstream may count it in a window in which it is not charged.
                # The filter may also have had to guess an embedding's input, or LiteLLM has added to the request.
                waits, journey = _waits.get(), self._journey()
                if attempt is not None and has_grown:
                    # It has not been written yet. If it no longer fits here, the router can still send it elsewhere.
                    attempt.sent, has_choice = False, len(journey.call.deployments) > 1
                    waits = waits and not has_choice and not journey.falls_back
                _in_flight.supersede(kwargs)
                attempt = await self._reserve_size(name, number, size, waits)
            if socket is not None and "websocket" in kwargs:
                socket.connect(name, self._as_turn(attempt), functools.partial(self._reserve_turn, number, dict(kwargs)))
                _private.carry(kwargs, _STASH, 0)
                return
            attempt.sent, attempt.call_type = True, call_type
            if attempt.hold is not None:
                attempt.hold.send(kwargs)
            _settlement.carry_reservation(kwargs, attempt.number)
            _private.carry(kwargs, _LEARNS, self._learns(attempt))
        except Denied as denied:
            raise _refusal(model, denied, retry=has_choice, in_retry_loop=has_choice) from None
        except Exception as error:
            self._reject_for_error(model, error)

    def _size_when_sent(self, kwargs: dict[str, Any], call_type: Any, embeds: bool) -> _sizing.Size:
        """LiteLLM announces a call with MCP servers twice: as it came, and with their tools."""
        journey = self._journey()
        if journey.announced is not None and journey.announced[0] == call_type:
            _sizing.remember_mcp_tools(journey.announced[1], kwargs)
        else:
            journey.announced = call_type, kwargs
        # A rejection names this model. By now, `kwargs` has the provider's name in place of the client's.
        model = journey.call.model if journey.call.deployments else str(kwargs.get("model"))
        return self._sizer(model, kwargs, kwargs.get("messages"), embeds).as_given()

    def _sizer(self, model: str, kwargs: Mapping[str, Any], messages: list[Any] | None, embeds: bool = False) -> _sizing.Sizer:
        return _sizing.Sizer(model, kwargs, messages, self._journey().bodies, embeds)

    def log_pre_api_call(self, model: Any, messages: Any, kwargs: Any) -> None:
        """The last that LiteLLM calls before it connects. It listens to no refusal here, so what lay too
        long since the hook above is charged where it arrives, whether there is room or not.
        """
        self._reporter.sent(self._name_in_event(kwargs), kwargs)
        if (number := _sync.written(kwargs)) is not None:
            kwargs[_STASH], kwargs[_LEARNS], kwargs[_SYNC] = number, True, True
            return
        kwargs[_payment.WRITTEN] = True
        if _calls.note_written(kwargs):
            _late.move_reservations(self.pod, _attempt.get(), _held(_paying.get()))

    async def _reserve(self, name: str, number: Any, api: str, body: Body, waits: bool) -> _Attempt:
        before = _attempt.get()
        if before is not None and before.hold is not None and not before.sent:
            # The request must not queue behind its own unused slot.
            before.hold.release()
        self._supersede()
        if name in self._closed:
            raise self._why_closed(name)
        return await self._admit([{name: number}], api, body, waits)

    async def _reserve_size(self, name: str, number: Any, size: _sizing.Size, waits: bool) -> _Attempt:
        attempt = await self._reserve(name, number, size.api, size.body, waits)
        attempt.size = size
        return attempt

    async def _admit(self, levels: list[dict[str, Any]], api: str, body: Body, waits: bool) -> _Attempt:
        ask = _waiting.Ask(api, body, *_asker.get())
        attempt = _Attempt(*await self._journey().reserve(levels, ask, waits, _paying.get()))
        _attempt.set(attempt)
        if (response := _refusals.current.get()) is not None:
            # If a later step of the router rejects the request, LiteLLM calls no hook in this task.
            response.on_error.append(lambda: None if attempt.sent else self.pod.ended(attempt.number, "unsent"))
        return attempt

    async def _reserve_turn(self, number: str, kwargs: Mapping[str, Any], api: str, body: Body) -> _websocket.Turn:
        # A turn is a call of its own. It cannot fall back, and LiteLLM checks its caller's limits.
        payment = _paying.get()
        _journey.set(None)
        _paying.set(None)
        try:
            name = self._unfiltered(number, kwargs)
            return self._as_turn(await self._reserve(name, number, api, body, True) if name else _Attempt(0, "", math.inf))
        except (ValueError, RuntimeError) as error:
            if self.pod.is_dry_run:
                return self._as_turn(_Attempt(0, "", math.inf))
            raise Denied(f"the limits cannot be checked: {error}", reason="unreachable", retry_after=1.0) from error
        finally:
            _paying.set(payment)

    def _as_turn(self, attempt: _Attempt) -> _websocket.Turn:
        """Takes a reservation away from the hooks, because the frames of its WebSocket settle it."""
        _attempt.set(None)
        _asked.set(None)
        return _websocket.Turn(self.pod, attempt.number, attempt.hold.detach() if attempt.hold else lambda: None)

    def _journey(self) -> _waiting.Journey:
        """Returns the journey of the selected call. One that names its deployment may not have started it yet."""
        if (journey := _journey.get()) is None:
            _journey.set(journey := _waiting.Journey(self, _private.router(), {}, False))
        return journey

    def _has_slots(self, names: Iterable[str]) -> bool:
        return any(self._limits[name][_SLOTS] is not None for name in names if name in self._limits)

    def _supersede(self) -> None:
        """A new attempt of the same request ends the one before, if nobody said how it ended."""
        before = _attempt.get()
        if before is not None:
            self.pod.ended(before.number, "failed" if before.sent else "unsent")
            _attempt.set(None)

    def _unfiltered(self, number: str, kwargs: Mapping[str, Any]) -> str | None:
        """Returns the name of a deployment that a request names by its id, once the pod knows it; None if it
        has no limits.
        """
        router = _private.router()
        deployment = _private.deployment(router, number) if router is not None else None
        if deployment is None:
            # The router has it no more, or never had: what the call itself carries counts.
            deployment = {"model_name": kwargs.get("model"), "litellm_params": kwargs, "model_info": kwargs["model_info"]}
            if not _is_limited(_limits(deployment, self._parallel)):
                return None
        return self._name(deployment) if self._limited([deployment]) else None

    def _why_closed(self, name: str) -> Denied:
        if (problem := self._declared.problems.get(name)) and not _is_paused(self._limits.get(name, ())):
            return Denied(f"the limits cannot be checked: {problem}", deployment=name, reason="unreachable", retry_after=1.0)
        return Denied(f"deployment {json.dumps(name)} has a limit of 0. Raise it to send requests there.", deployment=name, reason="too_large")

    def _reject_for_error(self, model: str, error: Exception) -> None:
        """An error of our own must not let a request pass, except in a dry run, nor look like LiteLLM's."""
        if isinstance(error, litellm.RateLimitError):
            raise error
        if self.pod.is_dry_run:
            _log.error("Would have rejected a request because its limits could not be checked: %s", error, exc_info=error)
            return
        _log.error("Rejected a request because its limits could not be checked: %s", error, exc_info=error)
        raise _refusal(model, Denied(f"the limits cannot be checked: {error}", reason="unreachable", retry_after=1.0)) from error

    # --- after the call: settle

    async def async_post_call_success_deployment_hook(self, request_data: Any, response: Any, call_type: Any) -> None:
        _calls.select(request_data)
        attempt, payment, payer_of_round = _attempt.get(), _paying.get(), _paying.of_first_round()
        has_further_rounds, runs_model = _calls.has_further_rounds(), _runs_model(call_type)
        _calls.end(has_failed=False)
        _in_flight.finish(request_data, response)
        try:
            usage = _settlement.usage_of_first_round(request_data) if has_further_rounds else _settlement.usage_of_response(response)
            if attempt is not None and _private.is_from_cache(response):
                self.pod.ended(attempt.number, "unsent")
            elif attempt is not None:
                self._tell(attempt, response)
                _settlement.settle_deployment(self.pod, attempt.number, usage)
            if payment is not None and not runs_model:
                _caller_limits.end(self.pod, payment.held, "rejected")  # A stored response repeats its earlier usage.
            elif payment is not None and _settlement.settle_callers(self.pod, payment.held, usage):
                payment.is_used = True
            elif payer_of_round is not None and not _private.is_from_cache(response) and (tokens := _unreserved.tokens_of(usage)):
                payer_of_round.charge_round(tokens)
                # The round's own success event, if it has one, must not charge the caller again.
                _private.carry(request_data, _PAYING, _private.carried(_private.log_entry(request_data), _PAYING) or ())
        except Exception:
            # It stays open, and the success event settles it.
            _log.exception("Cannot read the token usage of a response.")

    async def async_log_success_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        _in_flight.logged(kwargs)
        self._settle_event(kwargs, response_obj)
        if self._holds_callers and self._is_declared and _private.carried(kwargs, _PAYING) is None and _unreserved.has_run_model(kwargs):
            await _unreserved.charge_caller(self.pod, self._caller_limits, kwargs, _settlement.usage_of_event(kwargs))

    def log_success_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        if _private.carried(kwargs, _SYNC) or _private.carried(kwargs, _STASH) is None:
            self._settle_event(kwargs, response_obj)
            _sync.release(_private.carried(kwargs, _STASH))

    def log_failure_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        if _private.carried(kwargs, _SYNC):
            number, error = _private.carried(kwargs, _STASH), kwargs.get("exception")
            if not _stream_failures.is_watched(kwargs, number):
                self._report_failure(kwargs, error)
                self._tell(self._sync_attempt(kwargs), error)
                self.pod.ended(number, _outcome(error))
            _sync.release(number)

    def _name_in_event(self, event: Mapping[str, Any]) -> str:
        return self._names.get(str(_private.deployment_of_event(event)), "")

    def _report_failure(self, event: Mapping[str, Any], error: BaseException | None) -> None:
        self._reporter.failed(self._name_in_event(event), event, error)

    def _sync_attempt(self, event: Mapping[str, Any]) -> _Attempt:
        return _Attempt(_private.carried(event, _STASH), self._names.get(_private.deployment_of_event(event), ""), math.inf)

    def _settle_event(self, kwargs: Any, response_obj: Any) -> None:
        number, logged = _private.carried(kwargs, _STASH), kwargs.get("standard_logging_object") or {}
        try:
            if _settlement.is_of_failed_stream(kwargs, response_obj):
                return
            name = self._names.get(str(logged.get("model_id")), "")
            # LiteLLM logs some calls twice, in two threads.
            if number is None and _is_limited(self._limits.get(name, ())) and _unreserved.has_run_model(kwargs) and kwargs.setdefault("quotum_charged", mark := random.random()) == mark:
                _unreserved.charge_deployment(self.pod, name, _settlement.usage_of_event(kwargs))
                if not self._is_unlimited:
                    self._is_unlimited = True
                    _log.error("A request of type %s reached %s unlimited (without a limit check), because LiteLLM called no hook before sending it. Its usage is charged afterwards.", logged.get("call_type"), name)
            _settlement.settle_logged_deployment(self.pod, kwargs, response_obj)
            _settlement.settle_logged_callers(self.pod, kwargs, response_obj)
            self._reporter.served(self._name_in_event(kwargs), kwargs, response_obj)
        except Exception:
            _log.exception("Cannot read the token usage of a response. Its full reservation stays charged.")

    async def async_log_failure_event(self, kwargs: Any, response_obj: Any, start_time: Any, end_time: Any) -> None:
        _in_flight.logged(kwargs)

    def _learns(self, attempt: _Attempt) -> bool:
        """Whether the deployment names its provider."""
        terms = self._limits.get(attempt.deployment, (None,))[-1]
        return isinstance(terms, Mapping) and bool(terms.get("provider"))

    def _tell(self, attempt: _Attempt, answer: Any) -> None:
        """Passes on what an answer says of its provider's limits, if the deployment names the provider."""
        if self._learns(attempt):
            refusal = str(answer) if getattr(answer, "status_code", None) == 429 else None
            self.pod.told(attempt.number, _private.told(answer), refusal)

    async def async_post_call_failure_deployment_hook(
        self, request_data: Any, exception: Exception, call_type: Any, fallback_depth: int | None = None
    ) -> None:
        _calls.select(request_data)
        attempt, payment = _attempt.get(), _paying.get()
        _in_flight.finish(request_data)
        _settlement.forget_rounds(request_data)
        if (socket := _websocket.current.get()) is not None and "websocket" in request_data:
            socket.disconnect(_outcome(exception))
        is_ours = "x-quotum-refused-by" in (getattr(exception, "headers", None) or ())
        if not is_ours:
            self._report_failure(_private.log_entry(request_data), exception)
        if not is_ours and _calls.is_request() and (response := _refusals.current.get()) is not None:
            response.attempt_failed(exception)
        if payment is not None and not is_ours:
            payment.is_used = True
            if _settlement.may_have_generated(exception) or payment.has_streamed():
                payment.charge_failure(exception, _unreserved.tokens_of(payment.event.get("combined_usage_object")))
        if attempt is not None:
            self._tell(attempt, exception)
            self.pod.ended(attempt.number, _outcome(exception))
            _attempt.set(None)
        _calls.end(has_failed=True)

    async def async_post_call_failure_hook(
        self, request_data: Any, original_exception: Exception, user_api_key_dict: Any, traceback_str: str | None = None
    ) -> None:
        _calls.select_request()
        attempt, payment = _attempt.get(), _paying.get()
        self._journey().release()
        if (response := _refusals.current.get()) is not None and response.attempt is not None:
            response.attempt.request_failed(original_exception)
        outcome = _outcome(original_exception) if attempt is None or attempt.sent else "unsent"
        if attempt is not None:
            self.pod.ended(attempt.number, outcome)
            _attempt.set(None)
        # LiteLLM counts a failed request, but no tokens except those of a stream that broke off.
        partial = request_data.get("combined_usage_object")
        has_streamed = getattr(partial, "completion_tokens", 0) or (payment is not None and payment.has_streamed())
        if payment is not None and _refusals.is_caller_rejection(original_exception):
            payment.refund_unless_attempted()
        if payment is not None and payment.is_sent and not payment.is_used and (has_streamed or _settlement.may_have_generated(original_exception)):
            payment.charge_failure(original_exception, _unreserved.tokens_of(partial))
        else:
            _caller_limits.end(self.pod, _held(payment), "rejected")
        _paying.set(None)
        if response is not None:
            if _refusals.is_caller_rejection(original_exception):
                # LiteLLM's own limiter may have rejected it before the first hook.
                self._reporter.arrived(response.counted, user_api_key_dict, request_data.get("model"))
            await response.failed_with(original_exception, self._journey().has_cooldown)


def _runs_model(call_type: Any) -> bool:
    """Older versions of LiteLLM give a deployment's hooks no type for some calls. That of the request then decides."""
    return _takes_slot.get() if call_type is None else _free_calls.runs_model(call_type)


def _check_client(model: str) -> None:
    try:
        _in_flight.check_client(_websocket.current.get() or _in_flight.client())
    except Denied as denied:
        raise _refusal(model, denied) from None


def _held(payment: _payment.Payment | None) -> tuple[_caller_limits.Held, ...]:
    return () if payment is None else payment.held


class _Metrics:
    """The pod's metrics among LiteLLM's, as prometheus_client collects them."""

    def __init__(self, pod: Pod) -> None:
        self.pod = pod

    def describe(self) -> Iterable[Any]:
        # Nothing is asked of a pod that has not started.
        return ()

    def collect(self) -> Iterable[Any]:
        from prometheus_client.openmetrics.parser import text_string_to_metric_families

        if self.pod.seat == "standing":
            return []
        try:
            return list(text_string_to_metric_families(self.pod.metrics()))
        except Exception as error:
            # LiteLLM's own metrics must not fail for ours.
            _log.warning("Cannot collect quotum's metrics: %s", error)
            return []


def _register_metrics(pod: Pod, replaced: _Metrics | None) -> _Metrics | None:
    """Adds the quotum_* series to LiteLLM's endpoint, where prometheus_client is installed."""
    try:
        from prometheus_client import REGISTRY
    except ImportError:
        return None
    if replaced is not None:
        REGISTRY.unregister(replaced)
    REGISTRY.register(metrics := _Metrics(pod))
    return metrics


def _model_list() -> list[Any]:
    return [one for router in _private.routers() for one in _private.deployments(router)]


def _limits(deployment: Mapping[str, Any], parallel: _parallel.ParallelLimits) -> tuple[Any, ...]:
    """Returns the limits, from where LiteLLM looks for them, in its order; the slots; when a day begins; and the terms."""
    about, params = deployment.get("model_info") or {}, deployment.get("litellm_params") or {}
    amounts = []
    for limit in _LIMITS:
        if (amount := deployment.get(limit)) is None and (amount := params.get(limit)) is None:
            amount = about.get(limit)
        amounts.append(amount)
    amounts += map(params.get, _DAILY)
    for index, amount in enumerate(amounts):
        if amount is not None and _notices.is_out_of_range(amount, Pod.MAX_AMOUNT):
            _notices.no_limit(f"The {(_LIMITS + _DAILY)[index]} of the model {deployment.get('model_name')!r}", amount, Pod.MAX_AMOUNT)
            amounts[index] = None
    terms = about.get("quotum")
    if params.get("tpm_counts_cached_tokens") is False and isinstance(terms := terms or {}, Mapping) and isinstance(terms.get("weights", {}), Mapping):
        terms = {**terms, "weights": {"cached_input": 0, **terms.get("weights", {})}}
    return (*amounts, parallel.of(deployment), params.get("daily_reset_time"), terms)


def _is_limited(limits: Sequence[Any]) -> bool:
    return limits[: _SLOTS + 1].count(None) < len(limits[: _SLOTS + 1])


def _is_paused(limits: Sequence[Any]) -> bool:
    return any(str(amount).strip() in ("0", "0.0") for amount in limits[: len(_LIMITS + _DAILY)])


def _declared(name: str, deployment: Mapping[str, Any], limits: Sequence[Any]) -> dict[str, Any]:
    """Returns a deployment as the pod is told of it."""
    *amounts, slots, reset, terms = limits
    if isinstance(slots, str):
        raise ValueError(f"deployment {json.dumps(name)}: {slots}")
    written = {limit: _amount(name, limit, amount) for limit, amount in zip(_LIMITS + _DAILY, amounts) if amount is not None}
    if reset is not None:
        written["day_begins"] = _seconds(name, reset)
    if isinstance(terms, Mapping):
        terms = {field: value for field, value in terms.items() if field != "max_parallel_requests"}  # `slots` replaces it.
    return {"id": name, **written, "max_parallel_requests": slots, "model": _model(deployment), "model_ids": _model_ids(deployment), "host": _hosts.of(_listed_params(deployment)), "terms": terms or {}}


def _seconds(name: str, reset: Any) -> int:
    """Returns how long after midnight UTC a day begins, from `HH:MM`."""
    hours, _, minutes = str(reset).partition(":")
    if not (hours.isdecimal() and minutes.isdecimal() and int(hours) < 24 and int(minutes) < 60):
        raise ValueError(f"deployment {json.dumps(name)}: daily_reset_time: {reset!r} is not a time in UTC. Use the format '08:00'.")
    return int(hours) * 3_600 + int(minutes) * 60


def _amount(name: str, limit: str, written: Any) -> int:
    """Returns a limit as a number: LiteLLM leaves what stands in `model_info` as it is written."""
    try:
        amount = int(written)
        if isinstance(written, bool) or (isinstance(written, float) and amount != written):
            raise ValueError
    except (TypeError, ValueError, OverflowError):
        raise ValueError(f"deployment {json.dumps(name)}: {limit}: {written!r} is not a whole number") from None
    return amount


def _model(deployment: Mapping[str, Any]) -> str:
    """Returns the name of OpenAI's model that is served, if that is known: on Azure a name says nothing."""
    params, about = deployment.get("litellm_params") or {}, deployment.get("model_info") or {}
    base = about.get("base_model") or params.get("base_model")
    provider, _, model = str(base or params.get("model") or "").rpartition("/")
    if base is None and provider not in ("", "openai", "text-completion-openai"):
        return ""
    return model


def _model_ids(deployment: Mapping[str, Any]) -> list[str]:
    """Returns the ids that may identify the upstream model, best first."""
    params, about = _listed_params(deployment), deployment.get("model_info") or {}
    return [str(model) for model in (about.get("base_model"), params.get("base_model"), params.get("model")) if model]


def _listed_params(deployment: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a deployment's `litellm_params` as the model list has them."""
    params, about = deployment.get("litellm_params") or {}, deployment.get("model_info") or {}
    # A request's copy of a wildcard deployment has the requested model in place of the pattern.
    number = about.get("original_model_id") or about.get("id")
    if "*" not in str(params.get("model")) and number:
        listed = (one for one in _model_list() if (one.get("model_info") or {}).get("id") == number)
        params = next((one["litellm_params"] for one in listed if "*" in str(one["litellm_params"].get("model"))), params)
    return params


def _levels(deployments: Sequence[Any], kwargs: Mapping[str, Any]) -> list[list[Any]]:
    """Returns the deployments in the order in which they are asked: by `order`, and shuffled by weight."""
    steering = _private.steering(kwargs)
    left = [deployment for deployment in deployments if _id(deployment) not in steering.excluded]
    left = [deployment for deployment in left if _id(deployment) not in steering.failed] or left
    if steering.order is not None:
        left = [deployment for deployment in left if _order(deployment) == float(steering.order)]
    levels: dict[float, list[Any]] = {}
    for deployment in left:
        levels.setdefault(_order(deployment), []).append(deployment)
    return [_shuffled(level, steering.weights) for _, level in sorted(levels.items())]


def _shuffled(level: list[Any], own_weights: Mapping[str, Mapping[str, float]]) -> list[Any]:
    """Returns them in the order in which LiteLLM's `simple-shuffle` would draw them one after another."""
    if len(level) < 2:
        return level
    own = own_weights.get(level[0].get("model_name")) or {}
    places = [deployment.get("litellm_params") or {} for deployment in level]
    weights = [own.get(_id(deployment)) or 0 for deployment in level]
    for metric in ("weight", "rpm", "tpm"):
        if any(weights):
            break
        weights = [place.get(metric) or 0 for place in places]
    # Each draws when its turn comes, the heavier the sooner: the first of them is drawn by weight, and so is the first of
    # those that are left. What weighs nothing comes last.
    turns = [(random.expovariate(weight) if weight > 0 else math.inf, random.random()) for weight in weights]
    return [level[number] for number in sorted(range(len(level)), key=turns.__getitem__)]


def _after_fork() -> None:
    """Gives a forked child its own connection to the pod. The parent's stays referenced, because its locks may be held."""
    handler._declaring = threading.RLock()
    if _routers.server() is None and (handler._is_declared or _routers.live()):
        _inherited.append(handler.pod)
        litellm.callbacks = [one for one in litellm.callbacks if one is not handler._last_filter]
        Callback.__init__(handler)


def _active() -> Callback | None:
    return next((one for one in litellm.callbacks if isinstance(one, Callback)), None)


def _attempt_of_stream(log: Any) -> _stream_failures.SentAttempt | None:
    if log is None:
        return _sent.get()
    # A synchronous call passes no hook that gets its logging object.
    event = getattr(log, "model_call_details", None)
    if isinstance(event, dict) and _private.carried(event, _SYNC) and (hooks := _active()) is not None:
        attempt = hooks._sync_attempt(event)
        if not _stream_failures.is_watched(event, attempt.number):
            hooks._expect_stream(log, attempt, None)
    return _stream_failures.attempt_of(log)


handler = Callback()
_inherited: list[Pod] = []
os.register_at_fork(before=lambda: handler._declaring.acquire(), after_in_parent=lambda: handler._declaring.release(), after_in_child=_after_fork)
if not _private.is_collector():
    _routers.track(lambda: handler._watcher.start_in_thread())
_sync.install(_active)
_stream_watch.install(_attempt_of_stream)
