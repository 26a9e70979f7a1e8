"""The pytest plugin, which provides the `quorate_cluster` fixture.

Invariant: the plugin imports neither the client nor the server, and changes nothing, unless a test uses the fixture or
`quorate.django.backend`. pytest reads every attribute and annotation of a plugin, which would trigger a `lazy import`.
"""

from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest

from quorate import isolation, testing

FIXTURE = "quorate_cluster"
CONNECTIONS = "quorate.testing.connections"


@pytest.fixture
def quorate_cluster(request: pytest.FixtureRequest) -> Iterator["testing.InProcessCluster"]:  # noqa: UP037
    """An empty Quorate cluster inside this process. Every Quorate client reaches it instead of its own endpoints."""
    with testing.InProcessCluster(groups=getattr(request.cls, "quorate_groups", ())) as cluster:
        yield cluster


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Redirects the connections that imports open, if all tests use the fixture."""
    if FIXTURE in early_config.getini("usefixtures"):
        _redirect()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Redirects the connections that fixtures of a wider scope open on behalf of a test that uses the fixture."""
    if isolation.redirect in (None, _connect_between_tests):
        isolation.redirect = None
        if FIXTURE in getattr(item, "fixturenames", ()):
            _redirect()


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown() -> None:
    for finalize in isolation.test_finalizers:
        finalize()


def _redirect() -> None:
    import_module(CONNECTIONS)  # Importing the node must not use up the timeout of the first request.
    isolation.redirect = _connect_between_tests


@pytest.fixture(autouse=True)
def _quorate_cluster_first(request: pytest.FixtureRequest) -> None:
    """Starts the cluster before the test's other fixtures, which might start the application."""
    if FIXTURE in request.fixturenames:
        request.getfixturevalue(FIXTURE)


async def _connect_between_tests(network: Any, connection: Any) -> None:
    await import_module(CONNECTIONS).connect_between_tests(network, connection)
