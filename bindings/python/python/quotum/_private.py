"""All that quotum uses of LiteLLM beside its hooks, and what it does where a version has it no more.

Knows which versions have which member. Must not know what is limited. A question has its ways, the newest first, and an
answer for when none of them works: that costs accuracy, and never refuses a request nor lets one pass unlimited.
`try_all` asks all of them of the real router when the proxy starts; what is lost stands in the log, once each.
"""

from __future__ import annotations

import fnmatch
import functools
import importlib.metadata
import importlib.util
import inspect
import logging
import re
import signal
import sys
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Generic, NamedTuple, TypeVar

from litellm.integrations.custom_logger import CustomLogger

from ._shutdown import let_uvicorn_return

__all__ = [
    "caller_limits",
    "carried",
    "carry",
    "counts_cached_tokens",
    "deployment",
    "deployments",
    "end_in_order",
    "falls_back",
    "filters_later",
    "has_hung_up",
    "is_from_cache",
    "limiter_has",
    "limits_fallbacks",
    "limits_sessions",
    "log_entry",
    "may_serve",
    "picks_by_weight",
    "route",
    "router",
    "steering",
    "token_rate_limit_type",
    "try_all",
]

_log = logging.getLogger("quotum")

_Answer = TypeVar("_Answer")


class _Question(Generic[_Answer]):
    """What is asked of LiteLLM, in the ways of its versions."""

    def __init__(self, lost: str, otherwise: Callable[..., _Answer], *ways: Callable[..., _Answer]) -> None:
        self.lost = lost
        self.otherwise = otherwise
        self.ways = ways
        self.is_said = False

    def __call__(self, *about: Any) -> _Answer:
        errors = []
        for way in self.ways:
            try:
                return way(*about)
            except Exception as error:
                errors.append(f"{type(error).__name__}: {error}")
        return self.give_up(errors, *about)

    def give_up(self, errors: Sequence[str], *about: Any) -> _Answer:
        """Logs once what is lost, and returns the substitute."""
        if not self.is_said:
            self.is_said = True
            version = importlib.metadata.version("litellm")
            _log.warning("LiteLLM %s is not as quotum knows it: %s (%s)", version, self.lost, "; ".join(errors))
        return self.otherwise(*about)


def _of_the_proxy() -> Any:
    from litellm.proxy import proxy_server

    return proxy_server.llm_router


router = _Question(
    "limits are known from each deployment's first request on, and not before",
    lambda: None,
    _of_the_proxy,
)

deployments = _Question(
    "limits are known from each deployment's first request on, and not before",
    lambda router: [],
    lambda router: list(router.registry().all()),  # 1.109 and later
    lambda router: list(router.model_list or ()),
)

deployment = _Question(
    "of a request that names its deployment, limits are read from the call",
    lambda router, number: None,
    lambda router, number: router.registry().deployment_dict(number),  # 1.109 and later
    lambda router, number: router.get_model_info(number),
)


def _filters(settings: Any, plugins: object, request: Mapping[str, Any]) -> bool:
    tags = settings.enable_tag_filtering or request.get("enable_tag_filtering")
    return bool(settings.enable_pre_call_checks or tags or plugins)


# Whether LiteLLM may drop deployments that our filter has left.
filters_later = _Question(
    "it reserves after LiteLLM's pick, and a request waits only for a model that has one deployment",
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


# Whether nothing but a weighted shuffle comes between our filter and LiteLLM's pick.
picks_by_weight = _Question(
    "it reserves after LiteLLM's pick, and a race that is lost there cools a deployment down for 5 s",
    lambda router, model, request: False,
    _by_settings,  # 1.109 and later
    _by_context,  # up to 1.108
)


def _falls_back(of_the_router: Any, request: Mapping[str, Any]) -> bool:
    from litellm.router_utils.fallback_event_handlers import get_fallback_model_group

    if request.get("disable_fallbacks"):
        return False
    if request.get("fallbacks"):
        return True
    of_the_key = request.get("router_settings_override")
    fallbacks = (of_the_key.get("fallbacks") if isinstance(of_the_key, Mapping) else None) or of_the_router
    model = str(request.get("model"))
    return bool(fallbacks) and any(other != model for other in get_fallback_model_group(fallbacks, model)[0] or ())


# Whether LiteLLM asks another model if that of a request refuses it.
falls_back = _Question(
    "no request waits for answers to end",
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


def _may_serve(router: Any, settings: Any, resolve: Callable[[str], Any], request: Mapping[str, Any]) -> list[Any]:
    from litellm.router_utils.fallback_event_handlers import get_fallback_model_group

    kinds = () if request.get("disable_fallbacks") else ("fallbacks", "context_window_fallbacks", "content_policy_fallbacks")
    of_the_key = request.get("router_settings_override") or {}
    rules = [request.get(kind) or of_the_key.get(kind) or getattr(settings, kind, None) or [] for kind in kinds]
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
    return [one for model in {resolve(model) or model for model in models} for one in _named(everything, model)]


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


class Steering(NamedTuple):
    """What the router notes in a request about the deployments that it may pick."""

    # Ids that no attempt of this request may have any more.
    excluded: Collection[str]
    # Ids that have failed: asked again where nobody else is left.
    failed: Collection[str]
    # The one `order` that this attempt may have; None: the lowest first.
    order: float | None
    # Of each model name the weights of its ids, as the caller's key or team has them.
    weights: Mapping[str, Mapping[str, float]]


def steering(request: Mapping[str, Any]) -> Steering:
    """Reads the router's notes. One that is missing steers nothing, as in most requests."""
    return Steering(
        excluded=request.get("_excluded_deployment_ids") or (),
        failed=request.get("_retry_skipped_deployment_ids") or (),
        order=request.get("_target_order"),
        weights=request.get("_router_weights") or {},
    )


def _notes(*names: str) -> None:
    # LiteLLM takes its own notes out of what clients send, and has a list for that.
    from litellm.proxy import litellm_pre_call_utils

    missing = set(names) - set(litellm_pre_call_utils._UNTRUSTED_ROOT_CONTROL_FIELDS)
    if missing:
        raise LookupError(f"no request has {', '.join(sorted(missing))}")


def _notes_without_ids(router: Any) -> None:
    if hasattr(router, "registry"):
        raise LookupError("that list had no ids up to 1.108 only")
    _notes("_router_weights", "_target_order")


# Whether the router still notes what `steering` reads: in a request, a note that is gone looks like one that is not needed.
_has_notes = _Question(
    "a retry may be sent to the deployment that has just failed, and weights of a key or a team are not followed",
    lambda router: None,
    lambda router: _notes("_excluded_deployment_ids", "_retry_skipped_deployment_ids", "_router_weights", "_target_order"),
    _notes_without_ids,  # up to 1.108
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


async def caller_limits(who: Any, request: Mapping[str, Any], call_type: str) -> Sequence[Mapping[str, Any]] | None:
    """Returns the descriptors of the limits that LiteLLM applies to a request, or None if it cannot be asked.

    Building them does not change LiteLLM's counters.
    """
    try:
        limiter, module = _limiter()
        if hasattr(module, "run_scoped"):  # 1.112 and later
            built = await module.run_scoped(limiter, who, request, {"kind": "request"}, {"kind": "build"}, call_type=call_type)
            return list(built.descriptors)
        return list(await limiter._build_request_rate_limit_descriptors(who, request, call_type))
    except Exception as error:
        # The message is left out, because it may quote the caller's key.
        _no_descriptors.give_up([type(error).__name__])
        return None


token_rate_limit_type: _Question[str] = _Question(
    "limits of callers count input and output tokens, whatever token_rate_limit_type says",
    lambda: "total",
    lambda: _limiter()[1].token_rate_limit_type(),  # 1.112 and later
    lambda: _limiter()[0].get_rate_limit_type(),
)


def _counts_cached_tokens(who: Any, requested: str, group: str) -> bool:
    from litellm.proxy.auth import auth_utils

    read = getattr(auth_utils, "team_models_counting_cached_tokens", None)  # Older versions do not have the setting.
    models = read(who.team_metadata) if read else {}
    return bool(models.get(requested, models.get(group)))


# Whether a team's limit for a model counts prompt tokens that came from the provider's cache.
counts_cached_tokens = _Question(
    "model_tpm_limit_counts_cached_tokens is enforced by each pod separately",
    lambda who, requested, group: False,
    _counts_cached_tokens,
)


@functools.cache
def limits_fallbacks() -> bool:
    """Whether LiteLLM checks a caller's per-model limits again for the model that a request falls back to."""
    return importlib.util.find_spec("litellm.proxy.auth.fallback_rate_limit") is not None


def limiter_has(function: str) -> bool:
    """Whether the running proxy's limiter of callers has a function."""
    return hasattr(sys.modules.get("litellm.proxy.hooks.parallel_request_limiter_v3"), function)


def _limits_sessions(who: Any) -> bool:
    of_agent: Mapping[str, Any] = {}
    if agent_id := getattr(who, "agent_id", None):
        from litellm.proxy.agent_endpoints.agent_registry import global_agent_registry

        of_agent = getattr(global_agent_registry.get_agent_by_id(agent_id=agent_id), "litellm_params", None) or {}
    of_key = getattr(who, "metadata", None) or {}
    limits = (of_key.get("max_iterations"), of_agent.get("max_iterations"), of_agent.get("max_budget_per_session"))
    return any(limit is not None for limit in limits)


# Whether a caller's key or agent limits the requests or the cost of a session.
limits_sessions = _Question(
    "the log does not mention that each pod enforces the limits of sessions separately",
    lambda who: False,
    _limits_sessions,
)


def carry(request: Mapping[str, Any], name: str, value: Any) -> None:
    """Gives a request something for its success event, which runs later and in another task."""
    logged = request.get("litellm_logging_obj")
    if logged is not None:
        logged.model_call_details[name] = value


def carried(event: Mapping[str, Any], name: str) -> Any:
    """Returns what the request of a success event was given; None if nothing was, or it got lost."""
    return event.get(name)


def log_entry(request: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns what LiteLLM will pass to the request's success event. It changes while the request runs."""
    return getattr(request.get("litellm_logging_obj"), "model_call_details", None) or request


def has_hung_up(event: Mapping[str, Any]) -> bool:
    """Whether LiteLLM has noted that the client disconnected from a stream."""
    places = (event, event.get("litellm_params") or {})
    notes = (place.get(name) for place in places for name in ("metadata", "litellm_metadata"))
    return any(isinstance(note, Mapping) and note.get("client_disconnected") for note in notes)


def is_from_cache(response: Any) -> bool:
    """Whether LiteLLM's cache gave an answer, and no deployment."""
    return bool((getattr(response, "_hidden_params", None) or {}).get("cache_hit"))


# What a header is called that says something of a provider's limits. LiteLLM puts `llm_provider-` before most.
_TELLS = re.compile(
    r"^(?:llm_provider-)?((?:x|anthropic)-ratelimit-.*|azure-openai-deployment-utilization|x-ms-is-spilled-over)$"
)


def told(answer: Any) -> dict[str, str]:
    """Returns what an answer, or an exception, says of the provider's limits; nothing if its headers are not noted."""
    headers = (getattr(answer, "_hidden_params", None) or {}).get("additional_headers")
    if headers is None:
        response = getattr(answer, "response", None)
        headers = getattr(answer, "litellm_response_headers", None) or getattr(response, "headers", None)
    return _limit_headers(headers) if isinstance(headers, Mapping) else {}


def told_in_event(logged: Mapping[str, Any]) -> dict[str, str]:
    """Returns the provider's rate limit headers from a success event."""
    headers = (logged.get("hidden_params") or {}).get("additional_headers") or {}
    # By now LiteLLM has added headers of its own under the names without the prefix.
    return _limit_headers({name: value for name, value in headers.items() if str(name).startswith("llm_provider-")})


def _limit_headers(headers: Mapping[Any, Any]) -> dict[str, str]:
    found = ((_TELLS.match(str(name).lower()), value) for name, value in headers.items())
    return {name[1]: str(value) for name, value in found if name}


def route(request: Mapping[str, Any]) -> str:
    """Returns the path at which the proxy was asked; empty if it is not noted, as in calls without a proxy."""
    notes = (request.get(metadata) for metadata in ("litellm_metadata", "metadata"))
    paths = (note.get("user_api_key_request_route") for note in notes if isinstance(note, Mapping))
    return next((str(path) for path in paths if path), "")


def end_in_order() -> None:
    """Lets uvicorn return after its graceful shutdown, so that what is to be done at exit is done.

    It raises the signal that ended it once more instead, to the default handler: the process dies of SIGTERM,
    and neither leaves nor hands over its rights.
    """
    if hasattr(CustomLogger, "async_close_proxy") or threading.current_thread() is not threading.main_thread():
        return  # 1.112 and later say when they end.
    handler = outer = signal.getsignal(signal.SIGTERM)
    if inspect.isfunction(outer):
        # 1.108 to 1.111 put a function of their own around uvicorn's.
        handler = inspect.getclosurevars(outer).nonlocals.get("previous")
    let_uvicorn_return(handler)


def try_all(router: Any) -> None:
    """Asks every question of a router that has deployments, so that the log says at the start what is lost."""
    first = next(iter(deployments(router)), None)
    if first is None:
        return
    model = str(first.get("model_name"))
    deployment(router, str((first.get("model_info") or {}).get("id")))
    picks_by_weight(router, model, {})
    falls_back(router, {"model": model})
    may_serve(router, {"model": model})
    _has_notes(router)
