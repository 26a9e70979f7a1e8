"""Selects the backend of `quorate lock`, `elect`, `locks` and `runs`, and runs a command's coroutine on it.

Invariant: a command never guesses where its locks are. An option takes precedence over the environment, and two options or two variables
that disagree are a usage error.
"""

import re
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from enum import Enum, auto
from typing import NamedTuple
lazy import asyncio

from quorate.cli.exits import HintedError, UsageError
from quorate.cli.invocation import BACKEND_VARIABLE, Invocation
from quorate.errors import QuorateError, TooLarge, Unavailable, Uncertain
lazy from quorate.cli.primitives.backend_urls import BackendUrl, parse_url, prepare_backend
lazy from quorate.cli.url_sources import SOURCES, read_url
lazy from quorate.cluster.client import Client
lazy from quorate.primitives.backends.interface import Backend
lazy from quorate.primitives.backends.keys.backend import KeyBackend
lazy from quorate.primitives.backends.keys.store import ClientStore

BACKEND_URL = re.compile(r"(postgres|mysql|mariadb|sqlite|redis|zookeeper)[\w+]*://", re.IGNORECASE)
TLS_REFUSAL = re.compile(r"TLS is required|SSL was required|rejected SSL upgrade|WRONG_VERSION_NUMBER|_ALERT_|\bcertificate ")
"""Matches the drivers' messages for a server that is running, but lacks TLS or does not pass its checks."""


class Use(Enum):
    """What a command does with its backend. Only HOLD creates the tables of a SQL database."""

    HOLD = auto()
    WATCH = auto()
    READ = auto()
    """A query that must finish within the timeout."""
    CHANGE = auto()
    """A change that must finish within the timeout, and is otherwise uncertain."""


class Selected(NamedTuple):
    url: "BackendUrl"  # noqa: UP037 - keeps the import lazy
    source: str
    """The option or the variable that gave the URL."""


def selected_backend(invocation: Invocation) -> Selected | None:
    """Returns the backend that the user has selected, or None if the command uses a Quorate cluster."""
    environment = invocation.environment
    named = {"--endpoints": invocation.endpoints, "--data": invocation.data}
    source, text = "--backend", invocation.backend
    if not invocation.selection:
        named = {"QUORATE_ENDPOINTS": environment.get("QUORATE_ENDPOINTS")}
        source, text = BACKEND_VARIABLE, environment.get(BACKEND_VARIABLE, "").strip() or None
    if text is None:
        for name, value in named.items():
            if value and BACKEND_URL.search(value):  # Later errors would quote its password.
                raise UsageError(f"{name} does not take the URL of a backend; use --backend or {BACKEND_VARIABLE}")
        return None
    if named.get("QUORATE_ENDPOINTS"):
        raise UsageError(f"{BACKEND_VARIABLE} and QUORATE_ENDPOINTS are both set; unset one, or choose with --backend or --endpoints")
    if unused := [*invocation.named_credentials, *(["group"] if invocation.named_group else [])]:
        option = f"--{unused[0].replace('_', '-')}"
        raise UsageError(f"the global option {option} does not apply to the backend that {source} selects; omit {option}")

    if invocation.selection or text.partition(":")[0] in SOURCES:  # The variable itself may contain a password.
        text = read_url(environment, text, option=source, what="the backend")
    return Selected(parse_url(text, source), source)


def with_backend[T](invocation: Invocation, work: Callable[[Backend], Awaitable[T]], use: Use) -> T:
    """Opens the selected backend, calls `work` with it, closes it, and returns the result of `work`."""
    return run_on(selected_backend(invocation), invocation, work, use, timeout_s=invocation.timeout)


def run_on[T](
    selected: Selected | None, invocation: Invocation, work: Callable[[Backend], Awaitable[T]], use: Use, *, timeout_s: float
) -> T:
    """Does the work of `with_backend`. The server of a selected backend has `timeout_s` to respond for the first time."""
    if selected is None:
        return _on_cluster(invocation, work)
    try:
        return asyncio.run(_on_server(selected.url, work, use, timeout_s))
    except QuorateError as error:
        raise HintedError(error, _hint(error, selected.source)) from None


def _on_cluster[T](invocation: Invocation, work: Callable[[Backend], Awaitable[T]]) -> T:
    async def working(client: Client) -> T:
        backend = KeyBackend(ClientStore(client))
        try:
            return await work(backend)
        finally:
            await backend.sessions.close()

    try:
        return invocation.with_client(working)
    except QuorateError as error:
        if error.code != "NoLocalCluster" or invocation.selection:
            raise
        raise HintedError(error, "to keep locks in a SQL database, Redis or ZooKeeper instead, give its URL with --backend") from None


async def _on_server[T](url: BackendUrl, work: Callable[[Backend], Awaitable[T]], use: Use, timeout_s: float) -> T:
    async def in_time[Step](step: Awaitable[Step], kind: type[QuorateError]) -> Step:
        try:
            async with asyncio.timeout(timeout_s):
                return await step
        except TimeoutError as error:
            if isinstance(error, QuorateError):
                raise
            raise kind(f"{url!r} did not respond within {timeout_s:g} s") from None

    async with AsyncExitStack() as opened:
        backend = await in_time(prepare_backend(url, opened, create_tables=use is Use.HOLD)(), Unavailable)
        if use in (Use.HOLD, Use.WATCH):
            return await work(backend)
        return await in_time(work(backend), Uncertain if use is Use.CHANGE else Unavailable)


def _hint(error: QuorateError, source: str) -> str:
    """Returns the advice that replaces the advice for a cluster, or an empty string."""
    if not error.definite:
        return "`quorate locks` and `quorate runs` show whether the change took effect"
    if isinstance(error, Unavailable) and TLS_REFUSAL.search(str(error)):
        return f"check that the server has TLS enabled, and that its certificate matches the host name and the CA in {source}"
    if isinstance(error, Unavailable):
        return f"check that the server is running, and that {source} has its address"
    return "use a shorter name" if isinstance(error, TooLarge) else ""
