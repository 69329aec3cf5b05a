"""Every POST and WebSocket route of LiteLLM's proxy is classified in litellm_routes.txt, so that a new one fails here."""

import importlib
import os
from pathlib import Path

os.environ["LITELLM_LOCAL_MODEL_COST_MAP"] = "True"

from fastapi import FastAPI
from litellm.proxy import _lazy_features, proxy_server

from quotum import _free_calls, _notices

TESTS = Path(__file__).parents[1]


def handlers_of(routes):
    for route in routes:
        if hasattr(route, "original_router"):
            yield from handlers_of(route.original_router.routes)
        elif hasattr(route, "endpoint") and "POST" in (getattr(route, "methods", None) or ["POST"]):
            yield f"{route.endpoint.__module__.removeprefix('litellm.proxy.')}.{route.endpoint.__name__}"


def handlers():
    lazy = FastAPI()
    for feature in _lazy_features.LAZY_FEATURES:
        feature.register_fn(lazy, importlib.import_module(feature.module_path))
    return set(handlers_of([*proxy_server.app.routes, *lazy.routes]))


def classified():
    kinds, kind = {}, None
    for line in (TESTS / "litellm_routes.txt").read_text().splitlines():
        if line.startswith("["):
            kind = line.strip("[]")
        elif line and not line.startswith("#"):
            module, *names = line.split()
            kinds |= {f"{module}.{name}": kind for name in names}
    return kinds


def test_every_route_is_classified():
    assert handlers() == classified().keys()


def test_unlimited_routes_are_named_in_a_warning_and_in_the_manual():
    for handler, kind in classified().items():
        assert (_notices.unlimited_kind(handler) is not None) == (kind == "unlimited"), handler
    manual = " ".join((TESTS.parents[2] / "docs/litellm-reference.md").read_text().split())
    assert [kind for kind in _notices.UNLIMITED if kind not in manual] == []


def test_the_handlers_that_count_tokens_exist_and_run_no_model():
    counting = {name: kind for name, kind in classified().items() if name.rpartition(".")[2] in _free_calls.COUNTING_HANDLERS}
    assert len(counting) == len(_free_calls.COUNTING_HANDLERS)
    assert set(counting.values()) == {"other"}
