"""Finds the target cluster of a command, connects to the cluster, and runs the command's coroutine.

The cluster is selected by --compose, --endpoints or --data or, failing those, by QUORATE_ENDPOINTS. Otherwise, the command uses the local
cluster, whose directory comes from QUORATE_LOCAL or from the default location. QUORATE_ENDPOINTS alone never selects a target for faults.
"""

import json
import os
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, AbstractContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
lazy import asyncio

from quorate import waits
from quorate.cli import global_options, output
from quorate.cli.exits import HintedError, UsageError
from quorate.errors import NotLeader, QuorateError, Unavailable, Uncertain
from quorate.platforms import new_fast_loop
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.client.network import parse
lazy from quorate.cluster.client.waits import report_waits
lazy from quorate.cluster.config.loading import unknown_variables
lazy from quorate.cluster.local import LocalCluster
lazy from quorate.cluster.local.directory import ClusterRecord, Directory, NoLocalCluster
lazy from quorate.cluster.overview import polling
lazy from quorate.cluster.overview.diagnosis import healing_advice
lazy from quorate.cluster.overview.view import View
lazy from quorate.cluster.replicated_log import DEFAULT_GROUP
lazy from quorate.cluster.security.tls.credentials import VARIABLES, Credentials
lazy from quorate.cluster.targets import ComposeCluster, RemoteCluster, Target
lazy from quorate.cluster.wire.tcp import join_address

TIMEOUT_S = 5.0
"""The default value of --timeout. It is short enough for interactive use, but several times longer than an election takes."""

BACKEND_VARIABLE = "QUORATE_BACKEND"
"""The environment variable that gives the default of --backend."""

OTHER_TARGETS = (
    "select a Compose project with --compose; `chaos` also takes --endpoints and --proxy, but never QUORATE_ENDPOINTS without --proxy"
)

type _Project = ComposeCluster  # A dataclass would resolve the lazy import, but it leaves an alias alone.
type Connector = Callable[[str, float, bool, Credentials], AbstractAsyncContextManager[Client]]
"""A function that opens a client.

Its arguments are the endpoints, the operation timeout in seconds, a flag that restricts the client to those endpoints, and the credentials.
"""


@asynccontextmanager
async def connector(endpoints: str, timeout_s: float, only_given: bool, credentials: Credentials) -> AsyncIterator[Client]:
    # Enter the client's context before connecting, so that Ctrl-C during the connection attempt also closes the client.
    async with Client(endpoints, timeout=timeout_s, only_given=only_given, credentials=credentials) as client:
        if waits.is_reporting():
            report_waits(client)
        yield await client.start()


@dataclass(slots=True)
class Invocation:
    """One run of a command, with the values of its common options. Tests supply their own connector and environment."""

    connect: Connector = connector
    environment: Mapping[str, str] = field(default_factory=lambda: os.environ)
    endpoints: str | None = None
    data: str | None = None
    timeout: float = TIMEOUT_S
    json: bool = False
    named_group: str | None = None
    named_credentials: Mapping[str, str] = frozendict()
    """The credential options from the command line, keyed by the field names of Credentials."""
    words: tuple[str, ...] = ()
    """The arguments of the command line, for advice that repeats the command."""
    compose: bool = False
    proxy: str | None = None
    backend: str | None = field(default=None, repr=False)
    """The value of --backend, which may contain a password. primitives/backend_selection.py interprets it."""
    _project: _Project | None = None

    def narrowed(
        self,
        *,
        endpoints: str | None,
        data: str | None,
        timeout: float,
        json: bool,
        compose: bool = False,
        proxy: str | None = None,
        backend: str | None = None,
    ) -> Invocation:
        """Returns a copy with the subcommand's options applied. If the command line specifies a cluster both before and after the
        subcommand, the later option takes precedence.
        """
        if endpoints is None and data is None and not compose:
            endpoints, data, compose = self.endpoints, self.data, self.compose
        proxy = self.proxy if proxy is None else proxy
        backend = self.backend if backend is None else backend
        return replace(self, endpoints=endpoints, data=data, compose=compose, proxy=proxy, backend=backend, timeout=timeout, json=json)

    @property
    def selection(self) -> list[tuple[str, ...]]:
        """The options that select the cluster or the backend, each with its value if it takes one. A URL is replaced by a placeholder."""
        backend = "URL" if self.backend and not re.fullmatch(r"env:\w+|file:[^:=]+", self.backend) else self.backend
        valued = {"--backend": backend, "--data": self.data, "--endpoints": self.endpoints, "--proxy": self.proxy}
        return [*([("--compose",)] if self.compose else []), *((name, value) for name, value in valued.items() if value is not None)]

    def check_options(self, command: str, honoured: Collection[str] | None = None) -> None:
        """Raises a usage error if the command would ignore one of the global options. See `global_options.check`."""
        selectors = [option[0] for option in self.selection]
        credentials = [f"--{name.replace('_', '-')}" for name in self.named_credentials]
        global_options.check(command, [*selectors, *credentials, *(["--group"] if self.named_group else [])], honoured)
        if empty := [option[0] for option in self.selection if "" in option]:
            raise global_options.usage_error(command, f"{empty[0]} is empty; check for an unset shell variable")
        if self.data and self.data.startswith("--"):  # Users of Compose expect `up -d` to detach.
            raise global_options.usage_error(
                command, f"-d means --data and needs a directory, got {output.without_passwords(self.data)!r}; to detach, write --detach"
            )
        if len(selectors) > 1 and selectors != ["--endpoints", "--proxy"]:
            what = "where the locks are" if self.backend else "a cluster"
            raise global_options.usage_error(command, f"{selectors[0]} and {selectors[1]} each select {what}; omit one of them")
        if self.proxy and not self.named_endpoints():
            raise global_options.usage_error(command, "--proxy also needs the nodes' addresses; add --endpoints HOST:PORT,...")

    def addressed(self, text: str) -> str:
        """Makes the commands that `text` suggests select the same cluster as this command."""
        return global_options.addressed(text, self.selection)

    @property
    def group(self) -> str:
        """The name of the replication group that the command operates on, or an empty string if no group was specified."""
        return (self.named_group or self.environment.get("QUORATE_GROUP") or "").strip()

    def reporting_waits(self) -> AbstractContextManager[None]:
        """Prints what the command is waiting for on standard error, unless the command acts on the local cluster."""
        has_backend = self.backend or (not self.data and self.environment.get(BACKEND_VARIABLE))
        return waits.reporting(output.error_line) if has_backend or self.compose or self.named_endpoints() else nullcontext()

    def report(self, document: output.Json, text: str) -> None:
        """Prints `document` as JSON if --json was given, and prints `text` otherwise."""
        output.line(json.dumps(document) if self.json else text)

    def directory(self) -> Path:
        """Returns the directory of the local cluster."""
        chosen = self.data or self.environment.get("QUORATE_LOCAL", "").rstrip("\r\n")
        try:
            if chosen:
                return Path(chosen).expanduser().absolute()
            state = self.environment.get("XDG_STATE_HOME")
            home = Path(state).expanduser() if state else Path(self.environment.get("HOME") or "~").expanduser() / ".local" / "state"
        except RuntimeError:  # The user id has no entry in the system's user database.
            if chosen:
                raise UsageError(
                    f"cannot expand `~` in {chosen!r}, because that home directory is unknown; specify the full path"
                ) from None
            raise UsageError("this user has no home directory in which to store a local cluster; specify a directory with --data") from None
        return home / "quorate" / "local"

    def local_cluster(self) -> LocalCluster:
        """Opens the local cluster. Any nodes started through it keep running after the command exits."""
        return LocalCluster.open(self.directory(), attached=False)

    def target(self) -> Target:
        """Opens the cluster whose processes, links, disks and clocks the command acts on."""
        if self.compose:
            return self.compose_project()
        if self.endpoints or self.proxy:
            return RemoteCluster(self.resolve_endpoints(), proxy=self.proxy or "", credentials=self.credentials())
        self.refuse_credentials()
        if not self.data and self.hidden_local_cluster():
            output.error_line("warning: this command acts on the local cluster, and not on the one that QUORATE_ENDPOINTS names")
        try:
            return self.local_cluster()
        except NoLocalCluster as error:
            if not self.data and (proxy := self.environment.get("QUORATE_FAULTS__PROXY")):
                raise UsageError(
                    f"no target is selected; inside a node's container, give --proxy {proxy} to chaos commands, and use `docker compose` "
                    "on the host to kill and start nodes or to read their logs"
                ) from None
            raise HintedError(error, "" if self.data else OTHER_TARGETS) from None

    def refuse_credentials(self, error: type[QuorateError] = UsageError) -> None:
        """Refuses the credential options of a command that manages a local cluster."""
        for name in self.named_credentials:
            option = f"--{name.replace('_', '-')}"
            raise error(f"the global option {option} does not apply here, because a local cluster has its own administrator; omit {option}")

    def compose_project(self) -> ComposeCluster:
        if self._project is None:
            self._project = ComposeCluster(credentials=self.credentials())
            self._project.wait_started()
            if warning := self._project.warning:
                output.error_line(f"warning: {warning}")
        return self._project

    def named_endpoints(self) -> str | None:
        """Returns the endpoints that the user specified, if any. --data takes precedence over endpoints from the environment."""
        if self.compose:
            return self.compose_project().endpoints
        return self.endpoints or (None if self.data else self.environment.get("QUORATE_ENDPOINTS")) or None

    def resolve_endpoints(self) -> str:
        """Returns the endpoints to connect to. Raises an error immediately if they belong to a stopped local or Compose cluster."""
        if self.compose and not any(map((project := self.compose_project()).is_running, project.names)):
            # Another project may have taken over the ports.
            raise Unavailable(f"no node of {project.description} is running; start the nodes with `quorate start`")
        named = self.named_endpoints()
        if named:
            return named
        self._warn_of_unknown_variables()
        nodes = self._local_record().remaining
        if not any(node.running for node in nodes.values()):
            raise Unavailable(f"no node of the local cluster in {self.directory()} is running; start the cluster with `quorate up`")
        return ",".join(node.client for node in nodes.values())

    def _local_record(self) -> ClusterRecord:
        directory = Directory(self.directory())
        try:
            return directory.read()
        except NoLocalCluster:
            raise NoLocalCluster(
                f"no cluster to connect to: there is no local cluster in {directory.path}; start one with `quorate up`, or specify "
                "nodes with --endpoints HOST:PORT,... or QUORATE_ENDPOINTS, or a Compose project with --compose"
            ) from None

    def credentials(self) -> Credentials:
        """Returns the credentials to connect with.

        The sources, in order of precedence, are the flags, the environment and the local cluster. The certificate authority and the user
        identity are looked up independently, so they can come from different sources.
        """
        named = {VARIABLES[name]: value for name, value in self.named_credentials.items()}
        sources = [named, self.environment]
        if not (self.compose or self.named_endpoints()):
            local = self._local_record().credentials.as_environment()
            if not local and not named:
                return Credentials()  # Any credentials in the environment are meant for another cluster.
            sources.append(local)
        authority, proofs = VARIABLES["authority"], [VARIABLES[name] for name in ("certificate", "token_file", "user")]
        trusted = next((source[authority] for source in sources if source.get(authority)), "")
        user = next((source for source in sources if any(map(source.get, proofs))), named)
        credentials = Credentials.from_environment({**user, **named, authority: trusted})
        credentials.login()  # A credential file may be a pipe, so read it once here, before several threads need its contents.
        return credentials

    def _warn_of_unknown_variables(self) -> None:
        """Warns about unknown QUORATE_* environment variables. A misspelled QUORATE_ENDPOINTS would send the command to the
        wrong cluster.
        """
        if any(name.startswith("QUORATE_") and name not in ("QUORATE_LOCAL", "QUORATE_GROUP") for name in self.environment):
            for sentence in unknown_variables(self.environment):
                output.error_line(f"warning: {sentence}")

    def local_address(self, name: str) -> str:
        """Returns the client address of the named node of the local or Compose cluster.

        Returns an empty string if there is no such node, or if the command uses another cluster.
        """
        if self.compose:
            return self.compose_project().addresses.get(name, "")
        if self.named_endpoints():
            return ""
        node = Directory(self.directory()).read().nodes.get(name)
        return node.client if node else ""

    def record_removed(self, name: str, *, removed: bool) -> None:
        """Records in the local cluster's directory that a node was added or removed. Only changes to the default group are recorded."""
        if self.named_endpoints() or self.group not in ("", DEFAULT_GROUP):
            return
        Directory(self.directory()).record_removed(name, removed=removed)

    def view(self, credentials: Credentials) -> View:
        """Queries the status of each node of the selected cluster."""
        if self.compose:
            return polling.view_target(self.target())
        if named := self.named_endpoints():
            return polling.view_endpoints([join_address(*each) for each in parse(named, credentials)], credentials)
        return polling.view_directory(Directory(self.directory()), credentials)

    def _fault_hint(self, credentials: Credentials) -> str:
        """Returns advice on the injected faults that are active, or an empty string. A test's connector has no nodes to query."""
        with suppress(QuorateError):
            if self.connect is connector and (advice := healing_advice(self.view(credentials))):
                return advice[0].lower() + advice[1:].removesuffix(".")
        return ""

    def hint(self, error: QuorateError) -> str:
        """If the error means that the cluster is unavailable, returns advice for the user. Otherwise, returns an empty string."""
        if not isinstance(error, (Unavailable, NotLeader)):
            return ""
        if self.named_endpoints():
            return "`quorate status` shows which nodes respond"
        try:
            nodes = Directory(self.directory()).read().remaining
        except QuorateError:
            return ""
        down = [name for name, node in nodes.items() if not node.running]
        if down:
            return f"start the other nodes with `quorate start {' '.join(down)}`, or check `quorate status`"
        paused = [name for name, node in nodes.items() if node.paused]
        if paused:
            return (
                f"{', '.join(paused)} {'is' if len(paused) == 1 else 'are'} paused (SIGSTOP); resume with `quorate kill {paused[0]} "
                "--signal CONT`"
            )
        return "`quorate status` shows the nodes, and `quorate logs` shows their logs"

    def stale_endpoints_hint(self) -> str:
        """Returns advice about QUORATE_ENDPOINTS if that variable selected the cluster, and an empty string otherwise."""
        if self.compose or self.endpoints or not self.named_endpoints():
            return ""
        return self.hidden_local_cluster() or "check QUORATE_ENDPOINTS, which selected these nodes"

    def hidden_local_cluster(self, *, is_starting: bool = False) -> str:
        """Returns a warning if the local cluster is running but QUORATE_ENDPOINTS names none of its nodes, or else an empty string."""
        named = self.environment.get("QUORATE_ENDPOINTS", "").strip()
        try:
            nodes = Directory(self.directory()).read().remaining.values()
        except QuorateError:
            return ""
        is_named = any(node.client in named.replace("localhost", "127.0.0.1") for node in nodes)
        if not named or is_named or not (is_starting or any(node.running for node in nodes)):
            return ""
        return f"QUORATE_ENDPOINTS is {named!r}, which is not the local cluster; run `unset QUORATE_ENDPOINTS` to use that cluster"

    def with_client[T](self, work: Callable[[Client], Awaitable[T]], *, heavy: bool = False, only_named: bool = False) -> T:
        """Connects a client, calls `work` with the client, closes the client, and returns the result of `work`.

        If `heavy` is true, the call runs on uvloop where that exists. It is faster than asyncio's event loop but slow to import. If
        `only_named` is true and the user specified endpoints, the client connects only to those endpoints.
        """
        endpoints = self.resolve_endpoints()
        only_given = only_named and self.named_endpoints() is not None
        credentials, has_connected = self.credentials(), False

        async def working() -> T:
            nonlocal has_connected
            async with self.connect(endpoints, self.timeout, only_given, credentials) as client:
                has_connected = True
                return await work(client.group(self.group) if self.group else client)

        try:
            with asyncio.Runner(loop_factory=new_fast_loop if heavy else None) as runner:
                return runner.run(working())
        except QuorateError as error:
            can_ask = has_connected or not self.named_endpoints()  # Querying unreachable nodes would only delay the error.
            if isinstance(error, Unavailable | NotLeader | Uncertain) and can_ask and (hint := self._fault_hint(credentials)):
                raise HintedError(error, hint) from None
            stale = self.stale_endpoints_hint() if isinstance(error, Unavailable) and not has_connected else ""
            raise HintedError(error, "; ".join(filter(None, [stale, self.hint(error)]))) from None
