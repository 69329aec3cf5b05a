"""Assignment of every test to a part of `run`, by the markers that pyproject.toml describes."""

import os
import sys
from pathlib import Path

import pytest

PROXIES = Path(__file__).with_name("proxies")
VERSIONS = [Path(path) for path in (os.environ.get("LITELLM_VERSIONS") or sys.prefix).split(":")]


@pytest.fixture(scope="module", params=VERSIONS, ids=lambda path: path.name)
def version(request: pytest.FixtureRequest) -> Path:
    """Each virtual environment in LITELLM_VERSIONS, separated by colons. The default is the one that runs pytest."""
    return request.param


@pytest.fixture(params=[pytest.param(False, id="untimed"), pytest.param(True, id="timed", marks=pytest.mark.timing)])
def is_timed(request: pytest.FixtureRequest) -> bool:
    """Runs a test in its usual part, and again in the part `timing`, where it may check a duration."""
    return request.param


@pytest.fixture(autouse=True)
def own_routers() -> None:
    """Hides earlier tests' routers, whose models a callback would declare until they are garbage-collected."""
    if routers := sys.modules.get("quotum._routers"):
        routers._tracked.clear()


def pytest_itemcollected(item: pytest.Function) -> None:
    if not any(item.get_closest_marker(part) for part in ("package", "proxies", "timing")):
        item.add_marker("proxies" if PROXIES in item.path.parents else "package")
    if "version" in item.fixturenames:
        item.add_marker("versions")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselects the tests for older versions of Python, because a skip would fail the run."""
    outdated = [item for item in items if any(sys.version_info >= mark.args for mark in item.iter_markers("before_python"))]
    config.hook.pytest_deselected(items=outdated)
    items[:] = [item for item in items if item not in outdated]


def pytest_sessionfinish(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    for report in reporter.stats.get("skipped", []):
        reporter.write_line(f"\nFAILED {report.nodeid} was skipped. Every selected test must run.")
        session.exitstatus = pytest.ExitCode.TESTS_FAILED
