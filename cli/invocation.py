"""How a command finds and reaches its cluster, and runs its coroutine.

Which cluster: --endpoints, else QUORATE_ENDPOINTS, else the local cluster in --data, QUORATE_LOCAL or the default directory.
"""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from quorate.cli import output
from quorate.cli.exits import HintedError, UsageError
from quorate.errors import NotLeader, QuorateError, Unavailable

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from quorate.cluster.client import Client
    from quorate.cluster.local import LocalCluster
    from quorate.cluster.security.tls.credentials import Credentials

TIMEOUT_S = 5.0
"""The default of --timeout: short enough to wait for, and several times as long as an election."""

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
    """One run of a command, with the values of its common options. Tests give their own connector and environment."""

    connect: Connector = connector
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ)
    endpoints: str | None = None
    data: str | None = None
    timeout: float = TIMEOUT_S
    json: bool = False
    named_group: str | None = None
    named_credentials: Mapping[str, str] = field(default_factory=dict)
    """By the fields of Credentials."""

    def narrowed(self, *, endpoints: str | None, data: str | None, timeout: float, json: bool) -> "Invocation":
        """Applies the options of a sub-command. A cluster that it names takes precedence over one that was named before it."""
        endpoints = endpoints or (None if data else self.endpoints)
        return replace(self, endpoints=endpoints, data=data or self.data, timeout=timeout, json=json)

    @property
    def group(self) -> str:
        """The group whose keys, leader and members the command uses. Empty where none is named."""
        return (self.named_group or self.environment.get("QUORATE_GROUP") or "").strip()

    def report(self, document: output.Json, text: str) -> None:
        """Prints a result: as a JSON document with --json, and as a line of text otherwise."""
        output.line(output.json_text(document) if self.json else text)

    def directory(self) -> Path:
        """The directory of the local cluster."""
        chosen = self.data or self.environment.get("QUORATE_LOCAL", "").rstrip("\r\n")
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

    def local_cluster(self) -> "LocalCluster":
        """Opens the local cluster. Nodes that the command starts outlive it."""
        from quorate.cluster.local import LocalCluster

        return LocalCluster.open(self.directory(), attached=False)

    def named_endpoints(self) -> str | None:
        """The endpoints that the caller gave, if any. A directory given in the command takes precedence over endpoints of the
        environment."""
        return self.endpoints or (None if self.data else self.environment.get("QUORATE_ENDPOINTS")) or None

    def reach(self) -> str:
        """The endpoints to connect to. Raises at once if they belong to a local cluster that does not run."""
        named = self.named_endpoints()
        if named:
            return named
        self._tell_of_mistyped_variables()
        from quorate.cluster.local.directory import Directory, NoLocalCluster

        place = Directory(self.directory())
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

    def credentials(self) -> "Credentials":
        """The authority and the user each come from the first that names one: the flags, the environment, the local cluster."""
        from quorate.cluster.local.directory import Directory
        from quorate.cluster.security.tls.credentials import VARIABLES, Credentials

        named = {VARIABLES[name]: value for name, value in self.named_credentials.items()}
        sources = [named, self.environment]
        if not self.named_endpoints():
            local = Directory(self.directory()).read().credentials.as_environment()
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
                output.error_line(f"warning: {sentence}")

    def local_address(self, name: str) -> str:
        """The client address of that node, if the command uses the local cluster and it has this node; else empty."""
        if self.named_endpoints():
            return ""
        from quorate.cluster.local.directory import Directory

        node = Directory(self.directory()).read().nodes.get(name)
        return node.client if node else ""

    def record_removed(self, name: str, *, removed: bool) -> None:
        """Keep in the record of the local cluster, if the command changed its members, whether this node belongs to it. The default group
        decides that."""
        from quorate.cluster.replicated_log import DEFAULT_GROUP

        if self.named_endpoints() or self.group not in ("", DEFAULT_GROUP):
            return
        from quorate.cluster.local.directory import Directory

        Directory(self.directory()).record_removed(name, removed=removed)

    def hint(self, error: QuorateError) -> str:
        """What to do next about an unreachable local cluster."""
        if not isinstance(error, (Unavailable, NotLeader)):
            return ""
        if self.named_endpoints():
            return "`quorate status` shows which nodes answer"
        from quorate.cluster.local.directory import Directory

        try:
            nodes = Directory(self.directory()).read().remaining
        except QuorateError:
            return ""
        down = [name for name, node in nodes.items() if not node.running]
        if down:
            return f"start the others with `quorate start {' '.join(down)}`, or look at `quorate status`"
        paused = [name for name, node in nodes.items() if node.paused]
        if paused:
            return f"{', '.join(paused)} stands still (SIGSTOP); let it go on with `quorate kill {paused[0]} --signal CONT`"
        return "`quorate status` shows the nodes, `quorate logs` what they say"

    def with_client(self, work: "Callable[[Client], Awaitable[T]]", *, heavy: bool = False, only_named: bool = False) -> T:
        """Connects, does the work, closes the client and returns the result of the work.

        `heavy` loads a faster event loop, which takes some time. `only_named` asks only the nodes that the caller named, if any."""
        import asyncio

        reached = self.reach()
        only_given = only_named and self.named_endpoints() is not None

        async def working() -> T:
            async with self.connect(reached, self.timeout, only_given, self.credentials()) as client:
                return await work(client.group(self.group) if self.group else client)

        try:
            with asyncio.Runner(loop_factory=_fast_loop if heavy else None) as runner:
                return runner.run(working())
        except QuorateError as error:
            raise HintedError(error, self.hint(error)) from None


def _fast_loop() -> "AbstractEventLoop":
    import uvloop

    return uvloop.new_event_loop()
