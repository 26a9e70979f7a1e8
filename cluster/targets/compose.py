"""A target whose nodes are the containers of a Docker Compose project.

Everything is read from the containers and nothing from the Compose file, because the variables that started the project, such as
QUORATE_ENGINE, need not be set any more. For the same reason, containers are only started and stopped, and never recreated.
"""

import json
import os
import subprocess
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from signal import Signals
from threading import Lock
from typing import IO

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.targets import docker
from quorate.cluster.targets.compose_variables import ETCD_FILE, MAIN_FILE, PROXY_FILE, SETTINGS, setting_variable, up_command, variables
from quorate.cluster.targets.docker import Compose, Container
from quorate.cluster.targets.records import Capability, LocalError, Process
from quorate.cluster.targets.target import OPERATOR_ACTION_MARKER, POLL_S, REMEDY_DEFAULT, STOP_S, Target
from quorate.errors import QuorateError, Unavailable
from quorate.inputs.files import exists
from quorate.platforms import lock_file
from quorate.waits import waiting_for

STATE_AGE_S_MAX = 0.5
"""How long the containers' states are reused. Reading them starts a process, and a chaos run asks ten times a second."""
FOLLOW_S = 0.5
"""The interval between reads of followed logs. Unlike `docker logs --follow`, polling continues when a container restarts."""
START_S = 60.0
"""How long to wait for a new project. It is the start period of the image's health check."""
CONTROL_PORT_DEFAULT = "8474"
SETTLE_S = 5.0
"""How long to wait for the remaining nodes of a new project once the cluster serves requests."""
MEMBERS_S = 0.25
"""The timeout of the request for the members. It serves only a warning, so a paused node must not delay the command."""
SIZES = (3, 5)
"""The values of QUORATE_NODES."""
ENGINES_PATH = "/engines/"
"""The volume that has the data directory of each engine, and room for the copies that faults make."""
SIGNALLED = 128
"""Docker adds this to the number of the signal that ended a process."""
FIND_DATA = "data=${QUORATE_DATA//[-_ ]/}; export QUORATE_DATA=${data,,}"
"""The shell commands that select the engine's data directory, as the entry point in the Compose files does."""
DELETE_DATA = 'mkdir -p "$QUORATE_DATA" && find "$QUORATE_DATA/" -mindepth 1 -delete'


class ComposeCluster(Target):
    """The Compose project that `docker compose` selects, by the working directory and variables such as `COMPOSE_PROJECT_NAME`.

    A node is a service that sets `QUORATE_NODE`, and the fault proxy is the service whose command is `proxy`. Their ports must be published
    on this machine.

    Args:
        credentials: The credentials of a user who may operate the cluster. By default, they are read from the environment.

    Raises:
        Unavailable: Docker or Compose does not work, or the project has no nodes.
    """

    _capabilities = frozenset({Capability.PROCESSES, Capability.MEMBERS})

    def __init__(self, *, credentials: Credentials | None = None) -> None:
        super().__init__()
        self._credentials = credentials or Credentials.from_environment()
        self._compose = Compose()
        containers = sorted(self._compose.containers(), key=lambda each: each.service)
        self._nodes = {name: each for each in containers if (name := each.environment.get("QUORATE_NODE"))}
        if not self._nodes:
            raise Unavailable(
                f"the Compose project has no nodes; start them with `{self._compose.name} up --build --detach` (to reopen earlier "
                "data, with the same QUORATE_ENGINE and QUORATE_NODES as before), or select another project with COMPOSE_PROJECT_NAME"
            )
        self._first = next(iter(self._nodes.values()))
        self._proxy = next((each for each in containers if "proxy" in each.command[:1]), None)
        self._lock = Lock()
        self._states = {each.id: each for each in (*self._nodes.values(), self._proxy) if each is not None}
        self._states_expire_s = monotonic() + STATE_AGE_S_MAX

    @property
    def description(self) -> str:
        return f"the Compose project {self._first.project}"

    @property
    def options(self) -> tuple[str, ...]:
        return ("--compose",)

    @property
    def claims_path(self) -> Path:
        """The folder on this machine in which chaos tools record the membership faults of these containers."""
        return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "quorate" / "compose" / self._first.id

    @property
    def credentials(self) -> Credentials:
        return self._credentials

    @property
    def addresses(self) -> Mapping[str, str]:
        found = {**self.proxied_addresses, **self._published("QUORATE_CLIENT__LISTEN")}
        if hidden := [name for name in self._nodes if name not in found]:
            raise Unavailable(
                f"{self.description} does not publish the client port of {', '.join(hidden)}; add it to the service's `ports`"
            )
        return found

    @property
    def etcd_addresses(self) -> Mapping[str, str]:
        return self._published("QUORATE_SERVICES__ETCD__LISTEN")

    def _published(self, variable: str) -> dict[str, str]:
        return {name: address for name, node in self._nodes.items() if (address := node.host_address(node.environment.get(variable, "")))}

    @property
    def proxied_addresses(self) -> Mapping[str, str]:
        of_proxy = self._proxy.published.values() if self._proxy is not None else ()
        advertised = {name: node.environment.get("QUORATE_CLIENT__ADVERTISE", "") for name, node in self._nodes.items()}
        return {name: address for name, address in advertised.items() if address in of_proxy}

    @property
    def proxy_address(self) -> str:
        return self._proxy.host_address(self.setting("faults.proxy") or CONTROL_PORT_DEFAULT) if self._proxy is not None else ""

    @property
    def is_proxy_down(self) -> bool:
        return self._proxy is not None and self._current(self._proxy).process.state != "running"

    @property
    def engine(self) -> str:
        return "".join(filter(str.isalpha, self.setting("engine"))) or "raft"  # A node also accepts spellings such as Multi-Paxos.

    def setting(self, name: str) -> str:
        return self._first.environment.get(setting_variable(name), "").lower()

    def has(self, capability: Capability) -> bool:
        return self.setting("data").startswith(ENGINES_PATH) if capability is Capability.FILES else super().has(capability)

    @property
    def warning(self) -> str:
        """A message that names the members that have no container, or an empty string if there are none."""
        if missing := self._without_container(self._initial_members):
            return (
                f"{self.description} has no container for {', '.join(missing)}; run `{self._up(self.engine, len(self._initial_members))}`"
            )
        members = self._members()
        if (missing := self._without_container(members)) and set(members) <= set(_names(max(SIZES))):
            removal = " && ".join(f"quorate --compose member remove {name}" for name in missing)
            return (
                f"{self.description} has no container for {', '.join(missing)}; bring all members back with "
                f"`{self._up(self.engine, max(SIZES))}`, or shrink the cluster with `{removal}`"
            )
        return ""

    def _without_container(self, names: Sequence[str]) -> list[str]:
        return [name for name in names if name not in self._nodes]

    @property
    def _initial_members(self) -> list[str]:
        with suppress(ValueError):  # The members are configured in another way.
            return list(json.loads(self._first.environment.get("QUORATE_MEMBERS", "")))
        return list(self._nodes)

    def _members(self) -> list[str]:
        """Returns the members according to the first node that responds and is ready."""
        for name in filter(self.is_running, self._nodes):
            with suppress(QuorateError):
                if (reply := self.status(name, timeout_s=MEMBERS_S)).ready and DEFAULT_GROUP in reply.groups:
                    return [member.name for member in reply.groups[DEFAULT_GROUP].members]
        return []

    def _up(self, engine: str, node_count: int, files: Sequence[Path] = (), *options: str, settings: Mapping[str, str] = {}) -> str:
        values = {"QUORATE_ENGINE": engine, "QUORATE_NODES": str(node_count), **variables(self._nodes, self._proxy)}
        values |= {setting_variable(name): value for name, value in settings.items()}
        return up_command(self._compose.name, values, files or self._first.files, *options)

    def reconfiguration(
        self, *, engine: str = "", node_count: int = 0, capabilities: Collection[Capability] = (), settings: Mapping[str, str] = {}
    ) -> str:
        settings = {name: value for name, value in settings.items() if self.setting(name) != value.lower()}
        if not SETTINGS.keys() >= set(map(setting_variable, settings)):
            return ""
        lacking = {each for each in capabilities if not self.has(each)}
        size = next((each for each in SIZES if each >= max(node_count, len(self._initial_members))), 0)
        if not size or Capability.FILES in lacking or {Capability.CLIENT_PROXY, Capability.ETCD} <= set(capabilities):
            return ""
        wanted = [PROXY_FILE] if Capability.CLIENT_PROXY in lacking else [MAIN_FILE, ETCD_FILE] if Capability.ETCD in lacking else []
        folder = self._first.files[0].parent if self._first.files else Path()
        is_outdated = bool(lacking & {Capability.PROXY, Capability.DEVICES})
        commands = [
            self._up(engine or self.engine, size, [folder / name for name in wanted], *["--build"] * is_outdated, settings=settings)
        ]
        if wanted and (PROXY_FILE in wanted or self.has(Capability.CLIENT_PROXY)):  # The client ports move between containers.
            commands.insert(0, f"{self._compose.name} down")
        if engine in ("", self.engine):  # Otherwise, the members are in the other engine's data, if it has any.
            members = self._members() or self._initial_members
            commands += [f"quorate --compose member add {name}" for name in _names(node_count) if name not in members]
        return " && ".join(commands)

    def _remedy(self, capability: Capability) -> str:
        command = self.reconfiguration(capabilities=[capability])
        return f"run `{command}`" if command else REMEDY_DEFAULT

    def wait_started(self) -> None:
        """Waits for the nodes if the project has only just been started, because `docker compose up --detach` does not.

        It does not wait for a node that needs an operator, because the command may be the one that finds or repairs the problem.
        """
        if self._without_container(self._initial_members) or any(node.health != "starting" for node in self._nodes.values()):
            return
        deadline = monotonic() + START_S
        with waiting_for(f"the nodes of {self.description} to start and elect a leader"):
            while monotonic() < deadline and all(self._current(each).process.state == "running" for each in list(self._states.values())):
                replies = self.statuses().values()
                settled = [each for each in replies if each is not None and (each.ready or OPERATOR_ACTION_MARKER in each.ready_detail)]
                if len(settled) == len(replies) or all(self._current(node).health != "starting" for node in self._nodes.values()):
                    return
                if any(each.ready for each in settled):
                    deadline = min(deadline, monotonic() + SETTLE_S)
                sleep_blocking(POLL_S)

    def restore(self, backup: IO[bytes], *, with_users: bool | None = None) -> str:
        """Replaces the data of the current engine with a backup, and starts the nodes without waiting for them.

        The containers are kept, and with them the engine, the size and the ports. The backup is first restored in a temporary container,
        so that nothing is deleted unless the nodes can use it.

        Args:
            backup: The backup, as an unbuffered file that can seek.
            with_users: Whether to restore the backup's users and roles. It is required if the cluster had any, because tokens and
                passwords that were revoked after the backup become valid again.

        Returns:
            The warnings of the restore, one on each line.

        Raises:
            LocalError: The backup cannot be restored, or a member has no container.
        """
        if warning := self.warning:
            raise LocalError(warning)

        def run(what: str, node: Container, script: str, *mounts: str) -> str:
            backup.seek(0)
            done = docker.run_like(node, f"{FIND_DATA}; {script}", backup, *mounts, what=what)
            if done.returncode:
                reason = done.stderr.strip().removeprefix("error: ").rstrip(".")
                advice = "; the nodes are stopped, so run the command again to finish the restore" if mounts else ""
                raise LocalError(f"cannot restore the backup: {reason}{advice}")
            return done.stderr

        restore = "exec quorate restore -" + {None: "", True: " --with-users", False: " --without-users"}[with_users]
        warnings = run("a trial restore", self._first, restore)
        self.stop()
        volumes = docker.volumes(self._first.project)
        for name in self._without_container(_names(max(SIZES))):  # Their data from the old cluster would keep them from being added.
            if name in volumes and f"{name}-engines" in volumes:
                run(
                    f"the deletion of {name}'s data",
                    self._first,
                    DELETE_DATA,
                    f"--volume={volumes[name]}:/data",
                    f"--volume={volumes[f'{name}-engines']}:/engines",
                )
        for node in self._nodes.values():
            run(f"the restore of {node.service}", node, f"{DELETE_DATA} && {restore}", f"--volumes-from={node.id}")
        self.start()
        return warnings

    def process(self, name: str) -> Process:
        self._chosen((name,))
        return self._current(self._nodes[name]).process

    def exit_code(self, name: str) -> int | None:
        """Returns the exit code of the node `name`, or `None` if it is running. A value `-N` means that signal N killed the process."""
        node = self._current(self._nodes[name])
        return None if node.process.is_alive else SIGNALLED - node.exit_code if node.exit_code > SIGNALLED else node.exit_code

    def _beside(self, name: str, script: str, log: Path, *, has_network: bool = False) -> AbstractContextManager[subprocess.Popen[bytes]]:
        """Runs a shell script in a temporary container that has the volumes of a node, and its data directory in `QUORATE_DATA`."""
        node = self._nodes[name]
        network = node.network if has_network else "none"
        return docker.running_like(node, f"{FIND_DATA}; {script}", log, f"--volumes-from={node.id}", f"--network={network}")

    @contextmanager
    def _preventing_starts(self) -> Iterator[None]:
        """Makes `start` wait until the block ends, in this and every other process."""
        self.claims_path.mkdir(parents=True, exist_ok=True)
        with (self.claims_path / "start.lock").open("ab") as file:
            lock_file(file.fileno(), wait=True)
            self._forget_states()
            yield

    def _was_exit_requested(self, name: str, identity: str) -> bool:
        return docker.was_exit_requested(identity)

    def _current(self, container: Container) -> Container:
        with self._lock:
            if monotonic() >= self._states_expire_s:
                self._states = {each.id: each for each in docker.inspect(list(self._states))}
                self._states_expire_s = monotonic() + STATE_AGE_S_MAX
            return self._states[container.id]

    def _forget_states(self) -> None:
        with self._lock:
            self._states_expire_s = 0.0

    def _services_in(self, containers: Sequence[Container], states: Sequence[str]) -> list[str]:
        self._forget_states()
        return [each.service for each in containers if self._current(each).process.state in states]

    def _apply(self, containers: Sequence[Container], states: Sequence[str], *command: str) -> list[str]:
        """Runs a Compose command for the containers that are in one of the states, and returns their services."""
        services = self._services_in(containers, states)
        if not services:
            return []  # Without a service, Compose would apply the command to all of them.
        try:
            self._compose.run(*command, *services)
        except Unavailable:
            if self._services_in(containers, states):  # Otherwise, another process has just made the same change.
                raise
        finally:
            self._forget_states()
        return services

    def start(self, *names: str) -> tuple[str, ...]:
        nodes = {name: self._nodes[name] for name in self._chosen(names)}
        proxy = [self._proxy] if self._proxy is not None else []
        self._apply(proxy, ["paused"], "unpause")
        self.check_exits()
        is_claimed = any(exists(self.claims_path / name) for name in nodes)  # A fault claims a node before it changes its files.
        with self._preventing_starts() if is_claimed else nullcontext():
            started = self._apply([*proxy, *nodes.values()], ["down"], "start")
        names = tuple(name for name, node in nodes.items() if node.service in started)
        for name in names:
            self.endings.started(name, self.process(name))
        return names

    def stop(self, *names: str, timeout_s: float = STOP_S) -> None:
        self._end(names, "stop", "--timeout", str(round(timeout_s)))

    def kill(self, *names: str) -> None:
        self._end(names, "kill")

    def _end(self, names: tuple[str, ...], *command: str) -> None:
        names = self._chosen(names)
        nodes = [self._nodes[name] for name in names]
        self._apply(nodes, ["paused"], "unpause")
        before = {name: self.process(name) for name in names}
        for name in names:
            self.endings.expect_exit(name, before[name])
        self._apply(nodes, ["running"], *command)
        deadline = monotonic() + STOP_S
        while alive := [name for name in names if self.process(name) == before[name] and before[name].is_alive]:
            if monotonic() >= deadline:
                raise LocalError(f"{', '.join(alive)} did not exit; check the project with `{self._compose.name} ps`")
            sleep_blocking(POLL_S)

    def signal(self, name: str, number: Signals) -> None:
        if not self.is_running(name):
            raise LocalError(f"{name} is not running; start it with `quorate start {name}`")
        node = [self._nodes[name]]
        match number.name:  # Docker would report a process that received SIGSTOP as running.
            case "SIGSTOP":
                self._apply(node, ["running"], "pause")
            case "SIGCONT":
                self._apply(node, ["paused"], "unpause")
            case _:
                self._apply(node, ["running", "paused"], "kill", "-s", number.name)

    def log_lines(self, name: str, count: int) -> list[str]:
        return [text for _, text in docker.log(self._nodes[name].id, "--tail", str(count))]

    def follow_logs(self, names: Sequence[str]) -> Iterator[tuple[str, str]]:
        latest = {name: max((at for at, _ in docker.log(self._nodes[name].id, "--tail", "1")), default="0") for name in names}
        while True:
            yield "", ""
            sleep_blocking(FOLLOW_S)
            for name, since in list(latest.items()):
                for at, text in docker.log(self._nodes[name].id, "--since", since):
                    if at > since:
                        latest[name] = max(latest[name], at)
                        yield name, text


def _names(node_count: int) -> list[str]:
    return [f"n{number}" for number in range(1, node_count + 1)]
