"""Compatibility layer for the LiteLLM internals that quotum uses in addition to the public hooks.

Each accessor tries one implementation per LiteLLM version, newest first, and uses a fallback if all of them fail.
`try_all` calls the accessors on the real router at startup, so that each degradation is logged early, and only once.

Invariant: a fallback may reduce accuracy, but never rejects a request or lets one bypass its limits.
"""

from __future__ import annotations

import fnmatch
import functools
import importlib.metadata
import importlib.util
import inspect
import logging
import os
import re
import signal
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

import litellm
from litellm.integrations.custom_logger import CustomLogger

from . import _routers
from ._shutdown import let_uvicorn_return

__all__ = [
    "align_window",
    "allows_fallback",
    "at_fallback",
    "caller_limits",
    "caller_rejection",
    "carried",
    "carry",
    "client_body",
    "counts_cached_tokens",
    "counts_twice",
    "default_parallel",
    "deployment",
    "deployment_of_event",
    "deployments",
    "end_in_order",
    "excluding",
    "fallback_groups",
    "falls_back",
    "filters_later",
    "has_cooldown",
    "has_hung_up",
    "has_provider_budgets",
    "healthy_deployments",
    "history",
    "install_middleware",
    "is_collector",
    "is_free_for_caller",
    "is_from_cache",
    "is_own_argument",
    "keeps_context",
    "key_of",
    "limiter_has",
    "limits_fallbacks",
    "limits_sessions",
    "log_entry",
    "may_serve",
    "metadata_of_event",
    "parallel_counter",
    "partial_usage",
    "picks_by_weight",
    "preferred_id",
    "provider_arguments",
    "provider_error",
    "provider_response",
    "release_key_slot",
    "require_hooks",
    "route",
    "router",
    "routers",
    "select_router",
    "server_config",
    "server_config_path",
    "spare_deployment",
    "steering",
    "stream_reader",
    "sums_rounds",
    "token_rate_limit_type",
    "try_all",
    "watch_checks",
    "watch_ends",
    "watch_streams",
]

_log = logging.getLogger("quotum")

_Result = TypeVar("_Result")


class _Question(Generic[_Result]):
    """Reads a LiteLLM internal by trying `ways` in order. If all fail, it logs `consequence` once and calls `otherwise`."""

    def __init__(self, consequence: str, otherwise: Callable[..., _Result], *ways: Callable[..., _Result]) -> None:
        self.consequence = consequence
        self.otherwise = otherwise
        self.ways = ways
        self.is_said = False

    def __call__(self, *about: Any) -> _Result:
        errors = []
        for way in self.ways:
            try:
                return way(*about)
            except Exception as error:
                errors.append(f"{type(error).__name__}: {error}")
        return self.give_up(errors, *about)

    def give_up(self, errors: Sequence[str], *about: Any) -> _Result:
        """Logs the consequence once, and returns the fallback value."""
        if not self.is_said:
            self.is_said = True
            version = importlib.metadata.version("litellm")
            _log.warning(
                "An internal API of LiteLLM %s is not as quotum knows it. As a result, %s. Cause: %s",
                version,
                self.consequence,
                "; ".join(errors),
            )
        return self.otherwise(*about)


def require_hooks(names: Iterable[str]) -> None:
    """Raises RuntimeError if LiteLLM lacks one of these hooks. It would never call that hook, and would log nothing."""
    if missing := [name for name in names if not hasattr(CustomLogger, name)]:
        raise RuntimeError(
            f"quotum cannot enforce limits with LiteLLM {importlib.metadata.version('litellm')}, which lacks these hooks: "
            f"{', '.join(missing)}. Upgrade quotum, or install a version of LiteLLM that it supports."
        )


def _router() -> Any:
    server = _routers.server()
    return _routers.current() if server is None else server.llm_router


router = _Question(
    "each deployment's limits are loaded at its first request instead of at startup",
    lambda: None,
    _router,
)

deployments = _Question(
    "each deployment's limits are loaded at its first request instead of at startup",
    lambda router: [],
    lambda router: list(router.registry().all()),  # 1.109 and later
    lambda router: list(router.model_list or ()),
)

deployment = _Question(
    "a request that names a deployment uses the limits in the call's parameters instead of the router's",
    lambda router, number: None,
    lambda router, number: router.registry().deployment_dict(number),  # 1.109 and later
    lambda router, number: router.get_model_info(number),
)


def routers() -> list[Any]:
    """Returns the server's router, or all those of a program without the server."""
    current, own = router(), _routers.live()
    return [] if current is None else own if current is _routers.selected.get() or current in own[-1:] else [current]


def select_router(number: Any) -> None:
    """Makes `router` return the latest of a program's routers that has this deployment."""
    own = _routers.live()
    having = (one for one in reversed(own) if deployment(one, str(number)) is not None)
    _routers.selected.set(next(having, None) if len(own) > 1 else None)


def _counts_twice(settings: Any) -> bool:
    strategy = getattr(settings.routing_strategy, "value", settings.routing_strategy)
    has_check = any(type(callback).__name__ == "ModelRateLimitingCheck" for callback in litellm.callbacks)
    return has_check and strategy == "usage-based-routing-v2"


# Whether LiteLLM's routing strategy and its pre-call check both add each response to the same counter.
counts_twice = _Question(
    "the log does not warn if LiteLLM's own checks count usage twice",
    lambda router: False,
    lambda router: _counts_twice(router.settings()),  # 1.109 and later
    _counts_twice,
)


def keeps_context(router: Any) -> bool:
    """Whether a synchronous call inside an event loop keeps its context variables. Older routers move it to a thread."""
    return type(router).__name__ == "RustCore"


def _filters(settings: Any, plugins: object, request: Mapping[str, Any]) -> bool:
    tags = settings.enable_tag_filtering or request.get("enable_tag_filtering")
    return bool(settings.enable_pre_call_checks or tags or plugins)


# Whether LiteLLM may filter out more deployments after quotum's filter has run.
filters_later = _Question(
    "quotum reserves after LiteLLM selects a deployment, and queues requests only for models with one deployment",
    lambda router, request: True,
    lambda router, request: _filters(router.settings(), router.registry().plugins("routing"), request),  # 1.109 and later
    lambda router, request: _filters(router, getattr(router, "routing_plugins", None), request),
)


def _by_settings(router: Any, model: str, request: Mapping[str, Any]) -> bool:
    settings, registry = router.settings(), router.registry()
    if filters_later(router, request):
        return False
    strategy = request.get("routing_strategy")
    if strategy is None:
        group = registry.resolve(model, kind="alias") or model
        strategies = [
            routed.routing_strategy
            for name, routed in registry.routing_groups().items()
            if group == name or group in routed.models
        ]
        if len(strategies) > 1:
            return False
        [strategy] = strategies or [settings.routing_strategy]
    return getattr(strategy, "value", strategy) == "simple-shuffle"


def _by_context(router: Any, model: str, request: Mapping[str, Any]) -> bool:
    strategy, _ = router._get_routing_context(model, request)
    return bool(strategy == "simple-shuffle") and not filters_later(router, request)


# Whether LiteLLM selects by a plain weighted shuffle among the deployments that quotum's filter returns.
picks_by_weight = _Question(
    "quotum reserves after LiteLLM selects a deployment, so a request does not wait at all of its deployments",
    lambda router, model, request: False,
    _by_settings,  # 1.109 and later
    _by_context,  # up to 1.108
)


async def healthy_deployments(
    router: Any, model: str, messages: Any, request: Mapping[str, Any], order: float | None
) -> list[Any]:
    """Runs all of the router's filters on a copy of a request, for one `order` or for the lowest."""
    copy = {name: dict(value) if name.endswith("metadata") and value else value for name, value in request.items()}
    if order is not None:
        copy["_target_order"] = order
    arguments = {"messages": messages, "input": request.get("input")}
    if hasattr(router, "select"):  # 1.109 and later
        return list(await router.select(model, copy, kind="healthy", **arguments))
    return list(await router.async_get_healthy_deployments(model, copy, **arguments))


async def preferred_id(model: str, deployments: list[Any], messages: Any, request: Mapping[str, Any]) -> Any:
    """Returns the deployment that a callback will ask for after all filters, such as the one that has cached the prompt."""
    for callback in litellm.callbacks:
        if ask := getattr(callback, "async_preferred_deployment_id", None):
            return await ask(model, deployments, messages, request)
    return None


def is_collector() -> bool:
    return os.environ.get("LITELLM_JOB_ROLE") == "collector"


def has_provider_budgets() -> bool:
    return any(getattr(callback, "provider_budget_config", None) for callback in litellm.callbacks)


def _listed_arguments() -> Collection[str]:
    from litellm.types.router import CredentialLiteLLMParams
    from litellm.types.utils import all_litellm_params

    return [*all_litellm_params, *CredentialLiteLLMParams.model_fields]


_listed_own_arguments: _Question[Collection[str]] = _Question(
    "a request also reserves tokens for LiteLLM's own arguments",
    lambda: ("api_base", "metadata", "model_info", "proxy_server_request"),
    _listed_arguments,
)

# The arguments that LiteLLM consumes although its lists lack them, at least in some versions.
_UNLISTED_OWN_ARGUMENTS = (
    "additional_drop_params", "api_type", "base_url", "cache_control_injection_points", "callbacks", "daily_reset_time",
    "deployment_id", "disable_fallbacks", "drop_params", "extra_query", "guardrail_config", "include_fallback_errors",
    "model_group_retry_policy", "organization", "router_settings_override", "rpd", "specific_deployment",
    "standard_logging_object", "timeout", "token", "tpd", "user_config",
)  # fmt: skip
_OWN_PREFIXES = ("_", "litellm_", "user_api_key", "mock_", "aws_", "azure_", "oci_", "vertex_", "watsonx_")
_OWN_SUFFIXES = (
    "headers",
    "credentials",
    "api_key",
    "apikey",
    "_secret",
    "secret_fields",
    "password",
    "_fallbacks",
    "_callback",
)


@functools.cache
def _own_arguments() -> frozenset[str]:
    return frozenset((*_listed_own_arguments(), *_UNLISTED_OWN_ARGUMENTS))


def is_own_argument(name: str) -> bool:
    """Whether an argument of a call is for LiteLLM or its connection, and not part of the body that the provider gets."""
    return name in _own_arguments() or name.startswith(_OWN_PREFIXES) or name.endswith(_OWN_SUFFIXES)


def provider_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns those arguments of a call or a deployment that have a value and are not LiteLLM's own, sorted by name."""
    # A call has dozens of arguments, and one operation on sets removes most of them.
    names = sorted(arguments.keys() - _own_arguments())
    return {name: arguments[name] for name in names if arguments[name] is not None and not is_own_argument(name)}


def _require_arguments(*names: str) -> None:
    if missing := set(names) - set(_listed_arguments()):
        raise LookupError(f"missing arguments: {', '.join(sorted(missing))}")


# Checks that LiteLLM still has the arguments that the hooks read. In a call, a renamed argument looks like an unset one.
_has_arguments = _Question(
    "a call may not be matched with its deployment or its reservation, so limits can be exceeded",
    lambda: None,
    lambda: _require_arguments(
        "litellm_call_id",
        "litellm_logging_obj",
        "litellm_metadata",
        "litellm_trace_id",
        "metadata",
        "model_info",
        "proxy_server_request",
    ),
)


def _falls_back(router_fallbacks: Any, request: Mapping[str, Any]) -> bool:
    from litellm.router_utils.fallback_event_handlers import get_fallback_model_group

    if request.get("disable_fallbacks"):
        return False
    if request.get("fallbacks"):
        return True
    key_settings = request.get("router_settings_override")
    fallbacks = (key_settings.get("fallbacks") if isinstance(key_settings, Mapping) else None) or router_fallbacks
    model = str(request.get("model"))
    return bool(fallbacks) and any(other != model for other in get_fallback_model_group(fallbacks, model)[0] or ())


# Whether LiteLLM falls back to another model if the requested model rejects the request.
falls_back = _Question(
    "every request is treated as if it had fallbacks",
    lambda router, request: True,
    lambda router, request: _falls_back(router.settings().fallbacks, request),  # 1.109 and later
    lambda router, request: _falls_back(router.fallbacks, request),
)


def _named(everything: Sequence[Any], model: str) -> list[Any]:
    """Returns the deployments that a model name selects: by name or id, or else by a wildcard."""

    def names(one: Any) -> tuple[Any, ...]:
        about = one.get("model_info") or {}
        return one.get("model_name"), about.get("id"), about.get("team_public_model_name")

    def matches(one: Any) -> bool:
        pattern = str(one.get("model_name"))
        is_wildcard = "*" in pattern and any(fnmatch.fnmatchcase(model, it) for it in (pattern, pattern.partition("/")[2]))
        return is_wildcard or (one.get("litellm_params") or {}).get("model") == model

    return [one for one in everything if model in names(one)] or [one for one in everything if matches(one)]


class _Searches:
    """The results of `_named`, for as long as the router has an equal list. LiteLLM replaces a deployment to rename it."""

    def __init__(self, everything: list[Any]) -> None:
        self.everything = everything
        # The number is bounded, because clients choose the names that match a wildcard.
        self.named = functools.lru_cache(maxsize=1_024)(self._positions)

    def _positions(self, model: str) -> list[int]:
        found = set(map(id, _named(self.everything, model)))
        return [position for position, one in enumerate(self.everything) if id(one) in found]


_searches = _Searches([])


def _search(everything: list[Any], model: str) -> list[Any]:
    global _searches
    searches = _searches
    if searches.everything != everything:
        searches = _searches = _Searches(everything)
    return [everything[position] for position in searches.named(model)]


def _may_serve(router: Any, settings: Any, resolve: Callable[[str], Any], request: Mapping[str, Any]) -> list[Any]:
    from litellm.router_utils.fallback_event_handlers import get_fallback_model_group

    kinds = () if request.get("disable_fallbacks") else ("fallbacks", "context_window_fallbacks", "content_policy_fallbacks")
    key_settings = request.get("router_settings_override") or {}
    rules = [request.get(kind) or key_settings.get(kind) or getattr(settings, kind, None) or [] for kind in kinds]
    # A request may list its fallbacks as names, or as objects with a model.
    listed = [one for rule in rules for one in rule if isinstance(one, str) or isinstance(one.get("model"), str)]
    rules = [[one for one in rule if one not in listed] for rule in rules]
    pending, models = [*str(request.get("model")).split(","), *listed], set[str]()
    while pending:
        entry = pending.pop()
        model = (entry if isinstance(entry, str) else str(entry.get("model"))).strip()
        if model not in models:
            models.add(model)
            pending.append(resolve(model) or model)
            pending += [to for rule in rules if rule for to in get_fallback_model_group(rule, model)[0] or ()]
    everything = deployments(router)
    return [one for model in {resolve(model) or model for model in models} for one in _search(everything, model)]


# The deployments of a request's model and of all its fallbacks.
may_serve = _Question(
    "a caller's request reserves as if any deployment could serve it",
    lambda router, request: deployments(router),
    # 1.109 and later
    lambda router, request: _may_serve(
        router, router.settings(), lambda model: router.registry().resolve(model, kind="alias"), request
    ),
    lambda router, request: _may_serve(router, router, router.get_model_from_alias, request),
)


def _fallback_groups(
    router: Any, settings: Any, resolve: Callable[[str], Any], request: Mapping[str, Any], after: str
) -> dict[str, list[Any]]:
    from litellm.router_utils.fallback_event_handlers import get_fallback_model_group

    rules = request.get("fallbacks") or (request.get("router_settings_override") or {}).get("fallbacks") or settings.fallbacks
    listed = [one for one in rules or () if isinstance(one, str) or isinstance(one.get("model"), str)]
    depths = (request.get("max_fallbacks"), getattr(settings, "max_fallbacks", None), 5)
    models: list[str] = []

    def visit(entry: Any, depth: int) -> None:
        model = entry if isinstance(entry, str) else str(entry.get("model"))
        if model not in models:
            models.append(model)
            for other in (listed or get_fallback_model_group(rules or [], model)[0] or ()) if depth > 0 else ():
                visit(other, depth - 1)

    visit(str(request.get("model")), next(depth for depth in depths if depth is not None))
    reached = next((index for index, model in enumerate(models) if after in (model, resolve(model))), 0)
    everything = deployments(router)
    return {model: _search(everything, resolve(model) or model) for model in models[reached + 1 :]}


# The fallbacks that LiteLLM tries for a request after one of its models, in that order, each with its deployments.
fallback_groups: _Question[dict[str, list[Any]]] = _Question(
    "requests with fallbacks are not queued",
    lambda router, request, after: {"unknown": []},
    # 1.109 and later
    lambda router, request, after: _fallback_groups(
        router, router.settings(), lambda model: router.registry().resolve(model, kind="alias"), request, after
    ),
    lambda router, request, after: _fallback_groups(router, router, router.get_model_from_alias, request, after),
)

_no_fallback_checks = _Question("a request may leave its queue for a fallback that its caller cannot use", lambda: True)


async def allows_fallback(router: Any, model: str, request: Mapping[str, Any]) -> bool:
    """Whether a request's caller has access to a fallback, and a budget for it."""
    try:
        if hasattr(router, "registry"):  # 1.109 and later
            context = importlib.import_module("litellm.router_api").RoutingContext(router)
            checks = [context.fallback_access_allowed, context.fallback_budget_allowed]
        else:
            given = (router.fallback_access_check, router.fallback_budget_check)
            checks = [functools.partial(check, llm_router=router) for check in given if check is not None]
        return all([await check(model=model, request_kwargs=request) for check in checks])
    except Exception as error:
        return _no_fallback_checks.give_up([type(error).__name__])


def at_fallback(request: Mapping[str, Any], model: str) -> dict[str, Any]:
    """Returns a request as the router's filters get it at a fallback."""
    return {**{name: value for name, value in request.items() if name != "_target_order"}, "model": model}


def history(request: Mapping[str, Any]) -> tuple[str | None, bool]:
    """Returns the model that a routed call asked for, and whether one of its attempts has failed."""
    notes = request.get("litellm_metadata") or request.get("metadata") or {}
    return notes.get("original_model_group"), bool(notes.get("previous_models"))


class Steering(NamedTuple):
    """The routing constraints that LiteLLM's router stores in a request."""

    # Deployment ids that no further attempt of this request may use.
    excluded: Collection[str]
    # Deployment ids that have failed. They are retried only if no other deployment is left.
    failed: Collection[str]
    # The `order` that this attempt must use. None means lowest first.
    order: float | None
    # Deployment weights by model name and id, as set on the caller's key or team.
    weights: Mapping[str, Mapping[str, float]]


def steering(request: Mapping[str, Any]) -> Steering:
    """Reads the routing constraints. Most requests have none, and a missing field constrains nothing."""
    return Steering(
        excluded=request.get("_excluded_deployment_ids") or (),
        failed=request.get("_retry_skipped_deployment_ids") or (),
        order=request.get("_target_order"),
        weights=request.get("_router_weights") or {},
    )


def excluding(request: Mapping[str, Any], ids: Sequence[Any]) -> Mapping[str, Any]:
    """Returns a request that the router does not send to these deployments."""
    return {**request, "_excluded_deployment_ids": [*steering(request).excluded, *ids]} if ids else request


def _require_fields(*names: str) -> None:
    # LiteLLM lists its internal request fields in order to strip them from client input. Check against that list.
    from litellm.proxy import litellm_pre_call_utils

    missing = set(names) - set(litellm_pre_call_utils._UNTRUSTED_ROOT_CONTROL_FIELDS)
    if missing:
        raise LookupError(f"missing internal request fields: {', '.join(sorted(missing))}")


def _require_fields_without_ids(router: Any) -> None:
    if hasattr(router, "registry"):
        raise LookupError("the internal request fields for deployment ids are required after 1.108")
    _require_fields("_router_weights", "_target_order")


# Checks that LiteLLM still has the fields that `steering` reads. In a request, a removed field looks like an unset one.
_has_notes = _Question(
    "a retry may be sent to the deployment that has just failed, and routing weights of keys and teams are ignored",
    lambda router: None,
    lambda router: _require_fields(
        "_excluded_deployment_ids", "_retry_skipped_deployment_ids", "_router_weights", "_target_order"
    ),
    _require_fields_without_ids,  # up to 1.108
)


def _limiter() -> tuple[Any, Any]:
    """Returns the proxy's limiter of callers, and its module."""
    # Without a running proxy there is no limiter, and importing one would block a request for seconds.
    proxy_server = sys.modules["litellm.proxy.proxy_server"]
    from litellm.proxy.hooks import parallel_request_limiter_v3

    return proxy_server.proxy_logging_obj.get_proxy_hook("parallel_request_limiter"), parallel_request_limiter_v3


_no_descriptors = _Question(
    "only the basic limits of keys, users and teams are shared, and each pod enforces the others separately",
    lambda: None,
)


async def caller_limits(auth: Any, request: Mapping[str, Any], call_type: str) -> Sequence[Mapping[str, Any]] | None:
    """Returns the descriptors of the limits that LiteLLM applies to a request, or None if its limiter cannot be queried.

    Building them does not change LiteLLM's counters.
    """
    try:
        limiter, module = _limiter()
        if hasattr(module, "run_scoped"):  # 1.112 and later
            built = await module.run_scoped(limiter, auth, request, {"kind": "request"}, {"kind": "build"}, call_type=call_type)
            return list(built.descriptors)
        return list(await limiter._build_request_rate_limit_descriptors(auth, request, call_type))
    except Exception as error:
        # The message is left out, because it may quote the caller's key.
        _no_descriptors.give_up([type(error).__name__])
        return None


def _align_in_store(kind: str, value: str, start: int, seconds: int) -> None:
    limiter, module = _limiter()
    store, scope = limiter.rate_limits, module.RateLimitScope(kind, value)
    if not store.has_redis:
        counters = [scope.counter("requests"), scope.counter("tokens")]
        _align(store.local([scope.window])[0], start, scope.window, counters, functools.partial(store.set_local, ttl=seconds))


def _align_in_cache(kind: str, value: str, start: int, seconds: int) -> None:
    limiter = _limiter()[0]
    if hasattr(limiter, "rate_limits"):
        raise LookupError("the counters are no longer in the cache")
    cache = limiter.internal_usage_cache.dual_cache
    if cache.redis_cache is None:
        window, *counters = (f"{{{kind}:{value}}}:{name}" for name in ("window", "requests", "tokens"))
        memory = cache.in_memory_cache
        _align(memory.get_cache(window), start, window, counters, functools.partial(memory.set_cache, ttl=seconds))


def _align(began: Any, start: int, window: Any, counters: Sequence[Any], write: Callable[[Any, Any], None]) -> None:
    if began is None or int(began) < start:
        for counter in counters:
            write(counter, 0)
    if began is None or int(began) != start:
        write(window, str(start))


# Makes the window in which LiteLLM's limiter counts a caller in this process begin at a given second.
align_window = _Question(
    "LiteLLM's own count of a caller on one pod can reject a request that fits into the fleet's new window",
    lambda kind, value, start, seconds: None,
    _align_in_store,
    _align_in_cache,
)

token_rate_limit_type: _Question[str] = _Question(
    "limits of callers count input and output tokens, whatever token_rate_limit_type says",
    lambda: "total",
    lambda: _limiter()[1].token_rate_limit_type(),  # 1.112 and later
    lambda: _limiter()[0].get_rate_limit_type(),
)


def _counts_cached_tokens(auth: Any, requested: str, group: str) -> bool:
    from litellm.proxy.auth import auth_utils

    read = getattr(auth_utils, "team_models_counting_cached_tokens", None)  # Older versions do not have the setting.
    models = read(auth.team_metadata) if read else {}
    return bool(models.get(requested, models.get(group)))


# Whether a team's limit for a model counts prompt tokens that came from the provider's cache.
counts_cached_tokens = _Question(
    "model_tpm_limit_counts_cached_tokens is enforced by each pod separately",
    lambda auth, requested, group: False,
    _counts_cached_tokens,
)


@functools.cache
def limits_fallbacks() -> bool:
    """Whether LiteLLM checks a caller's per-model limits again for the model that a request falls back to."""
    return importlib.util.find_spec("litellm.proxy.auth.fallback_rate_limit") is not None


def limiter_has(function: str) -> bool:
    """Whether the running proxy's limiter of callers has a function."""
    return hasattr(sys.modules.get("litellm.proxy.hooks.parallel_request_limiter_v3"), function)


def _limits_sessions(auth: Any) -> bool:
    of_agent: Mapping[str, Any] = {}
    if agent_id := getattr(auth, "agent_id", None):
        from litellm.proxy.agent_endpoints.agent_registry import global_agent_registry

        of_agent = getattr(global_agent_registry.get_agent_by_id(agent_id=agent_id), "litellm_params", None) or {}
    of_key = getattr(auth, "metadata", None) or {}
    limits = (of_key.get("max_iterations"), of_agent.get("max_iterations"), of_agent.get("max_budget_per_session"))
    return any(limit is not None for limit in limits)


# Whether a caller's key or agent limits the requests or the cost of a session.
limits_sessions = _Question(
    "the log does not mention that each pod enforces the limits of sessions separately",
    lambda auth: False,
    _limits_sessions,
)


default_parallel = _Question(
    "default_max_parallel_requests is enforced by each process separately",
    lambda router: None,
    lambda router: router.settings().default_max_parallel_requests,  # 1.109 and later
    lambda router: getattr(router, "default_max_parallel_requests", None),
)

# The object in which LiteLLM counts a deployment's requests in flight in this process, or None if it has no limit.
parallel_counter = _Question(
    "LiteLLM's own max_parallel_requests may reject a request that has a fleet-wide slot",
    lambda router, deployment: None,
    lambda router, deployment: router.registry().client(deployment, client_type="max_parallel_requests"),  # 1.109 and later
    lambda router, deployment: router._get_client(deployment=deployment, kwargs={}, client_type="max_parallel_requests"),
)

# The content of the server's config file.
server_config: _Question[Mapping[str, Any]] = _Question(
    "a preset in LiteLLM's config is not applied, and a mistake in that config does not stop the start",
    dict,
    lambda: sys.modules["litellm.proxy.proxy_server"].proxy_config.get_config_state(),
)

# The path of that file, or None if the config comes from a bucket.
server_config_path: _Question[str | None] = _Question(
    "a limit whose variable is unset is not reported",
    lambda: None,
    lambda: sys.modules["litellm.proxy.proxy_server"].user_config_file_path,
)

_no_key_release = _Question("LiteLLM may briefly count a key's finished stream against max_parallel_requests", lambda: None)


async def release_key_slot(auth: Any) -> None:
    """Ends the current request in LiteLLM's own count for its key, which may otherwise happen after the last byte."""
    try:
        await sys.modules["litellm.proxy.proxy_server"].proxy_logging_obj.arelease_max_parallel_requests_on_disconnect(auth)
    except Exception as error:
        _no_key_release.give_up([type(error).__name__])


def _caller_rejection(message: str, model: str, kind: str, unit: str) -> litellm.RateLimitError | None:
    errors = importlib.import_module("litellm.proxy.common_utils.proxy_rate_limit_error")
    model, provider = importlib.import_module("litellm.proxy.hooks.rate_limiter_utils").resolve_llm_provider_for_rate_limit(
        model
    )
    error = errors.ProxyRateLimitError(
        message, rate_limit_type=errors.map_v3_rate_limit_type(unit), model=model, llm_provider=provider
    )
    error.descriptor_key = kind  # Older versions take no such argument.
    if not isinstance(error, litellm.RateLimitError):
        raise TypeError("ProxyRateLimitError is no RateLimitError")
    return error


# The exception with which LiteLLM's own limiter rejects a caller, or None.
caller_rejection = _Question(
    "LiteLLM takes a caller's rejection for a provider's failure, so it sends an alert and tries no fallback",
    lambda *about: None,
    _caller_rejection,
)

# Marks an exception as no fault of the selected deployment, so that LiteLLM starts no cooldown.
spare_deployment = _Question(
    "a rejection after LiteLLM has selected a deployment puts that deployment in cooldown",
    lambda error: None,
    lambda error: importlib.import_module("litellm.router_utils.cooldown_handlers").mark_advisor_orchestration_failure(error),
)

_no_cooldowns = _Question("a rejection's retry-after ignores the deployments that are in cooldown", lambda: False)


async def has_cooldown(router: Any, ids: Sequence[str]) -> bool:
    try:
        cooldowns = getattr(router.health(), "cooldowns", None) if hasattr(router, "health") else None
        return bool(await (cooldowns or router.cooldown_cache).async_get_active_cooldowns(ids, None))
    except Exception as error:
        return _no_cooldowns.give_up([type(error).__name__])


# The sets in which LiteLLM keeps the tasks that go on reading a stream after its client has disconnected.
_STREAM_READERS = (
    ("litellm.llms.anthropic.pass_through.messages.streaming_iterator", "_UPSTREAM_PUMP_TASKS"),  # up to 1.108
    ("litellm.llms.anthropic.messages.native.streaming_iterator", "_UPSTREAM_PUMP_TASKS"),
    ("litellm.proxy.common_request_processing", "_DETACHED_STREAM_DRAINS"),
)


def _stream_reader(call_id: Any) -> Any:
    for task in (task for module, name in _STREAM_READERS for task in getattr(sys.modules.get(module), name, ())):
        for argument in inspect.getcoroutinelocals(task.get_coro()).values():
            log = getattr(argument, "litellm_logging_obj", None) or getattr(argument, "logging_obj", None)
            if log is not None and log.litellm_call_id == call_id:
                return task
    return None


# The task that still reads the upstream's stream of a call, or None.
stream_reader = _Question(
    "a stream's slot is released when its client disconnects, even if LiteLLM goes on reading it",
    lambda call_id: None,
    _stream_reader,
)


def _install_middleware(middleware: Any) -> None:
    proxy_server = sys.modules.get("litellm.proxy.proxy_server")
    # `add_middleware` is refused once the server has started. Without a stack, no server runs in this process.
    stack = None if proxy_server is None else proxy_server.app.middleware_stack
    if proxy_server is not None and stack is not None and not isinstance(stack, middleware):
        proxy_server.app.middleware_stack = middleware(stack)


# Wraps the running proxy's ASGI application in a middleware class.
install_middleware = _Question(
    "a stream may keep its slot (max_parallel_requests) for some time after its end",
    lambda middleware: None,
    _install_middleware,
)


def watch_streams(api: str, ways: Sequence[Callable[[Any], None]], find_attempt: Any) -> None:
    """Wraps LiteLLM's stream class for an API, in the first of these ways that works."""
    _Question(f"a failed stream of {api} may keep its whole reservation", lambda _: None, *ways)(find_attempt)


def watch_ends(way: Callable[[], None]) -> None:
    """Wraps LiteLLM's stream classes so that they report their ends."""
    _Question("a rejected stream, or a round of one with MCP tools, may keep its whole reservation", lambda: None, way)()


def watch_checks(way: Callable[[Any], None], find_attempt: Any) -> None:
    """Wraps the function in which LiteLLM checks a response before its hooks get it."""
    _Question("a response that LiteLLM rejects may keep its whole reservation", lambda _: None, way)(find_attempt)


def carry(request: Mapping[str, Any], name: str, value: Any) -> None:
    """Attaches a value to a request for its success event, which runs later and in another task."""
    logged = request.get("litellm_logging_obj")
    if logged is not None:
        logged.model_call_details[name] = value


def carried(event: Mapping[str, Any], name: str) -> Any:
    """Returns the value that `carry` attached to this event's request, or None if there is none."""
    return event.get(name)


def log_entry(request: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns what LiteLLM will pass to the request's success event. It changes while the request runs."""
    return getattr(request.get("litellm_logging_obj"), "model_call_details", None) or request


def partial_usage(event: Mapping[str, Any]) -> Any:
    """Returns LiteLLM's count of the tokens of a stream that has broken off, or None."""
    return event.get("combined_usage_object")


def provider_error(error: BaseException) -> BaseException:
    """Returns the error inside the one with which a stream asks the router for a fallback."""
    return getattr(error, "original_exception", None) or error


def provider_response(request: Mapping[str, Any]) -> Any:
    """Returns the provider's response to a request as LiteLLM has logged it, as text or as an object. It may be None."""
    return log_entry(request).get("original_response")


@functools.cache
def sums_rounds() -> bool:
    """Whether the success event of a stream with MCP tools has the usage of all its rounds, and not only of the first."""
    return importlib.util.find_spec("litellm.responses.mcp.stream_round_billing") is not None


def key_of(request: Mapping[str, Any]) -> str:
    """Returns the hash of the API key that a request was sent with. Empty without a proxy."""
    notes = (request.get(metadata) for metadata in ("litellm_metadata", "metadata"))
    keys = (note.get("user_api_key_hash") or note.get("user_api_key") for note in notes if isinstance(note, Mapping))
    return next((str(key) for key in keys if key), "")


def metadata_of_event(event: Mapping[str, Any]) -> Mapping[str, Any]:
    params = event.get("litellm_params") or {}
    return params.get("litellm_metadata") or params.get("metadata") or {}


def deployment_of_event(event: Mapping[str, Any]) -> Any:
    """Returns the id of the deployment that a logged call was routed to, or None."""
    about = (event.get("litellm_params") or {}).get("model_info") or metadata_of_event(event).get("model_info") or {}
    return about.get("original_model_id") or about.get("id")


def is_free_for_caller(metadata: Mapping[str, Any]) -> bool:
    """Whether LiteLLM's limiter exempts one of LiteLLM's own calls, such as a judge's or a classifier's."""
    return metadata.get("internal_call_origin") not in (None, "", "autorouter_compaction")


def has_hung_up(event: Mapping[str, Any]) -> bool:
    """Whether LiteLLM has noted that the client disconnected from a stream."""
    places = (event, event.get("litellm_params") or {})
    notes = (place.get(name) for place in places for name in ("metadata", "litellm_metadata"))
    return any(isinstance(note, Mapping) and note.get("client_disconnected") for note in notes)


def is_from_cache(response: Any) -> bool:
    """Whether the response came from LiteLLM's cache instead of a deployment."""
    return bool((getattr(response, "_hidden_params", None) or {}).get("cache_hit"))


# Matches the names of providers' rate limit headers. LiteLLM prefixes most of them with `llm_provider-`.
_RATE_LIMIT_HEADER = re.compile(
    r"^(?:llm_provider-)?((?:x|anthropic)-ratelimit-.*|azure-openai-deployment-utilization|x-ms-is-spilled-over)$"
)


def told(result: Any) -> dict[str, str]:
    """Returns the provider's rate limit headers from a response or an exception. Empty if LiteLLM recorded none."""
    headers = (getattr(result, "_hidden_params", None) or {}).get("additional_headers")
    if headers is None:
        response = getattr(result, "response", None)
        headers = getattr(result, "litellm_response_headers", None) or getattr(response, "headers", None)
    return _limit_headers(headers) if isinstance(headers, Mapping) else {}


def told_in_event(logged: Mapping[str, Any]) -> dict[str, str]:
    """Returns the provider's rate limit headers from a success event."""
    headers = (logged.get("hidden_params") or {}).get("additional_headers") or {}
    # By now LiteLLM has added headers of its own under the names without the prefix.
    return _limit_headers({name: value for name, value in headers.items() if str(name).startswith("llm_provider-")})


def _limit_headers(headers: Mapping[Any, Any]) -> dict[str, str]:
    found = ((_RATE_LIMIT_HEADER.match(str(name).lower()), value) for name, value in headers.items())
    return {name[1]: str(value) for name, value in found if name}


def client_body(request: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the body that the proxy received. Empty if none was recorded."""
    received = request.get("proxy_server_request")
    body = received.get("body") if isinstance(received, Mapping) else None
    return body if isinstance(body, Mapping) else {}


def route(request: Mapping[str, Any]) -> str:
    """Returns the request's URL path at the proxy. Empty if none was recorded, as in calls without a proxy."""
    notes = (request.get(metadata) for metadata in ("litellm_metadata", "metadata"))
    paths = (note.get("user_api_key_request_route") for note in notes if isinstance(note, Mapping))
    return next((str(path) for path in paths if path), "")


def end_in_order() -> None:
    """Lets uvicorn return after its graceful shutdown, so that exit handlers run.

    Otherwise uvicorn raises SIGTERM again with the default handler, which kills the process before it can leave the
    fleet and transfer its quota.
    """
    if hasattr(CustomLogger, "async_close_proxy") or threading.current_thread() is not threading.main_thread():
        return  # 1.112 and later call a shutdown hook.
    handler = outer = signal.getsignal(signal.SIGTERM)
    if inspect.isfunction(outer):
        # 1.108 to 1.111 wrap uvicorn's handler in their own function.
        handler = inspect.getclosurevars(outer).nonlocals.get("previous")
    let_uvicorn_return(handler)


def try_all(router: Any) -> None:
    """Calls the router accessors, if the router has deployments, so that incompatibilities are logged at startup."""
    first = next(iter(deployments(router)), None)
    if first is None:
        return
    model = str(first.get("model_name"))
    deployment(router, str((first.get("model_info") or {}).get("id")))
    picks_by_weight(router, model, {})
    falls_back(router, {"model": model})
    may_serve(router, {"model": model})
    fallback_groups(router, {"model": model}, model)
    _has_notes(router)
    _has_arguments()
