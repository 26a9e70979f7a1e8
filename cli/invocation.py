"""How a command finds and reaches its cluster, and runs its coroutine.

Which cluster: --endpoints, else QUORATE_ENDPOINTS, else the local cluster in --data, QUORATE_LOCAL or the default directory.
"""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import typer

from quorate.cli.exits import HintedError, UsageError
from quorate.cli.output import error_line
from quorate.errors import NotLeader, QuorateError, Unavailable

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from quorate.cluster.client import Client
    from quorate.cluster.security.tls.credentials import Credentials

T = TypeVar("T")
Connector = Callable[[str, float, bool, "Credentials"], "AbstractAsyncContextManager[Client]"]
"""(endpoints, timeout of an operation in seconds, whether to use only these endpoints, credentials) -> a client."""


@asynccontextmanager
async def connector(endpoints: str, timeout_s: float, only_given: bool, credentials: "Credentials") -> "AsyncIterator[Client]":
    from quorate.cluster.client import Client

    # The client is entered before it is connected, so that Ctrl-C while it connects closes it too.
    async with Client(endpoints, timeout=timeout_s, only_given=only_given, credentials=credentials) as client:
        yield await client.start()


@dataclass(slots=True)
class Invocation:
    """One per run of the command; tests give their own connector and environment."""

    connect: Connector = connector
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ)
    endpoints: str | None = None
    """As given before the sub-command; options after it take precedence."""
    data: str | None = None
    named_group: str | None = None
    named_credentials: Mapping[str, str] = field(default_factory=dict)
    """By the fields of Credentials."""

    @property
    def group(self) -> str:
        """The group whose keys, leader and members the command uses. Empty where none is named."""
        return (self.named_group or self.environment.get("QUORATE_GROUP") or "").strip()

    def directory(self, data: str | None) -> Path:
        """The directory of the local cluster."""
        chosen = data or self.data or self.environment.get("QUORATE_LOCAL", "").rstrip("\r\n")
        try:
            if chosen:
                return Path(chosen).expanduser().absolute()
            state = self.environment.get("XDG_STATE_HOME")
            home = Path(state).expanduser() if state else Path(self.environment.get("HOME") or "~").expanduser() / ".local" / "state"
        except RuntimeError:  # a user id without an entry in the system's list of users
            if chosen:
                raise UsageError(f"{chosen!r} names no home directory on this machine; write the full path") from None
            raise UsageError("this user has no home directory to keep a local cluster in; give a directory with --data") from None
        return home / "quorate" / "local"

    def named_endpoints(self, endpoints: str | None, data: str | None = None) -> str | None:
        """The endpoints that the caller gave, if any. A directory given in the command takes precedence over endpoints of the
        environment."""
        named = endpoints or (None if data else self.endpoints)
        return named or (None if data or self.data else self.environment.get("QUORATE_ENDPOINTS")) or None

    def reach(self, endpoints: str | None, data: str | None) -> str:
        """The endpoints to connect to. Raises at once if they belong to a local cluster that does not run."""
        named = self.named_endpoints(endpoints, data)
        if named:
            return named
        self._tell_of_mistyped_variables()
        from quorate.cluster.local.directory import Directory, NoLocalCluster

        place = Directory(self.directory(data))
        try:
            nodes = place.read().remaining
        except NoLocalCluster:
            raise NoLocalCluster(
                f"no cluster to talk to: there is no local one in {place.path}; "
                "start it with `quorate up`, or name nodes with --endpoints HOST:PORT,... or QUORATE_ENDPOINTS"
            ) from None
        if not any(node.running for node in nodes.values()):
            raise Unavailable(f"no node of the local cluster in {place.path} runs; start it with `quorate up`")
        return ",".join(node.client for node in nodes.values())

    def credentials(self, endpoints: str | None, data: str | None) -> "Credentials":
        """The authority and the user each come from the first that names one: the flags, the environment, the local cluster."""
        from quorate.cluster.local.directory import Directory
        from quorate.cluster.security.tls.credentials import VARIABLES, Credentials

        named = {VARIABLES[name]: value for name, value in self.named_credentials.items()}
        sources = [named, self.environment]
        if not self.named_endpoints(endpoints, data):
            local = Directory(self.directory(data)).read().credentials.as_environment()
            if not local and not named:
                return Credentials()  # those of the environment are for another cluster
            sources.append(local)
        authority, proofs = VARIABLES["authority"], [VARIABLES[name] for name in ("certificate", "token_file", "user")]
        trusted = next((source[authority] for source in sources if source.get(authority)), "")
        user = next((source for source in sources if any(map(source.get, proofs))), named)
        credentials = Credentials.from_environment({**user, **named, authority: trusted})
        credentials.login()  # a pipe is read here, before several threads ask for what it holds
        return credentials

    def _tell_of_mistyped_variables(self) -> None:
        """Warn of unknown variables: with a mistyped QUORATE_ENDPOINTS a command would use another cluster than intended."""
        if any(name.startswith("QUORATE_") and name not in ("QUORATE_LOCAL", "QUORATE_GROUP") for name in self.environment):
            from quorate.cluster.config.loading import unknown_variables

            for sentence in unknown_variables(self.environment):
                error_line(f"warning: {sentence}")

    def local_address(self, name: str, endpoints: str | None, data: str | None) -> str:
        """The client address of that node, if the command uses the local cluster and it has this node; else empty."""
        if self.named_endpoints(endpoints, data):
            return ""
        from quorate.cluster.local.directory import Directory

        node = Directory(self.directory(data)).read().nodes.get(name)
        return node.client if node else ""

    def record_removed(self, name: str, endpoints: str | None, data: str | None, *, removed: bool) -> None:
        """Keep in the record of the local cluster, if the command changed its members, whether this node belongs to it. The default group
        decides that."""
        from quorate.cluster.replicated_log import DEFAULT_GROUP

        if self.named_endpoints(endpoints, data) or self.group not in ("", DEFAULT_GROUP):
            return
        from quorate.cluster.local.directory import Directory

        Directory(self.directory(data)).record_removed(name, removed=removed)

    def hint(self, error: QuorateError, endpoints: str | None, data: str | None) -> str:
        """What to do next about an unreachable local cluster."""
        if not isinstance(error, (Unavailable, NotLeader)):
            return ""
        if self.named_endpoints(endpoints, data):
            return "`quorate status` shows which nodes answer"
        from quorate.cluster.local.directory import Directory

        try:
            nodes = Directory(self.directory(data)).read().remaining
        except QuorateError:
            return ""
        down = [name for name, node in nodes.items() if not node.running]
        if down:
            return f"start the others with `quorate start {' '.join(down)}`, or look at `quorate status`"
        paused = [name for name, node in nodes.items() if node.paused]
        if paused:
            return f"{', '.join(paused)} stands still (SIGSTOP); let it go on with `quorate kill {paused[0]} --signal CONT`"
        return "`quorate status` shows the nodes, `quorate logs` what they say"


def _fast_loop() -> "AbstractEventLoop":
    import uvloop

    return uvloop.new_event_loop()


def pass_on(context: typer.Context, endpoints: str | None, data: str | None) -> None:
    """Options that stand before a sub-command are for that one."""
    here = of(context)
    here.endpoints, here.data = endpoints or here.endpoints, data or here.data


def of(context: typer.Context) -> Invocation:
    found = context.obj
    assert isinstance(found, Invocation), found
    return found


def with_client(
    context: typer.Context,
    endpoints: str | None,
    data: str | None,
    timeout_s: float,
    work: "Callable[[Client], Awaitable[T]]",
    *,
    heavy: bool = False,
    only_named: bool = False,
) -> T:
    """Connect, do the work, close; its result. `heavy`: load a faster event loop, which takes some time. `only_named`: ask only the nodes
    that the caller named, if any."""
    import asyncio

    here = of(context)
    reached = here.reach(endpoints, data)
    only_given = only_named and here.named_endpoints(endpoints, data) is not None

    async def working() -> T:
        async with here.connect(reached, timeout_s, only_given, here.credentials(endpoints, data)) as client:
            return await work(client.group(here.group) if here.group else client)

    try:
        with asyncio.Runner(loop_factory=_fast_loop if heavy else None) as runner:
            return runner.run(working())
    except QuorateError as error:
        raise HintedError(error, here.hint(error, endpoints, data)) from None
