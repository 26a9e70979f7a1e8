"""A target whose nodes are the containers of a Docker Compose project.

Everything is read from the containers and nothing from the Compose file, because the variables that started the project, such as
QUORATE_ENGINE, need not be set any more. For the same reason, containers are only started and stopped, and never recreated.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from signal import Signals
from threading import Lock

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.targets import docker
from quorate.cluster.targets.docker import Compose, Container
from quorate.cluster.targets.records import Capability, LocalError, Process
from quorate.cluster.targets.target import POLL_S, STOP_S, Target
from quorate.errors import Unavailable

STATE_AGE_S_MAX = 0.5
"""How long the containers' states are reused. Reading them starts a process, and a chaos run asks ten times a second."""
FOLLOW_S = 0.5
"""The interval between reads of followed logs. Unlike `docker logs --follow`, polling continues when a container restarts."""
START_S = 60.0
"""How long to wait for a new project. It is the start period of the image's health check."""
CONTROL_PORT_DEFAULT = "8474"
UPDATE = "recreate the containers from the docker-compose.yml of this release"
REMEDIES = {
    Capability.PROXY: UPDATE,
    Capability.DEVICES: UPDATE,
    Capability.CLIENT_PROXY: "start the project with --file docker-compose.proxy.yml",
    Capability.ETCD: "start the project with --file docker-compose.yml --file docker-compose.etcd.yml",
}


class ComposeCluster(Target):
    """The Compose project that `docker compose` selects, by the working directory and variables such as `COMPOSE_PROJECT_NAME`.

    A node is a service that sets `QUORATE_NODE`, and the fault proxy is the service whose command is `proxy`. Their ports must be published
    on this machine.

    Args:
        credentials: The credentials of a user who may operate the cluster. By default, they are read from the environment.

    Raises:
        Unavailable: Docker or Compose does not work, or the project has no nodes.
    """

    _remedies = REMEDIES
    _capabilities = frozenset({Capability.PROCESSES})

    def __init__(self, *, credentials: Credentials | None = None) -> None:
        super().__init__()
        self._credentials = credentials or Credentials.from_environment()
        self._compose = Compose()
        containers = sorted(self._compose.containers(), key=lambda each: each.service)
        self._nodes = {name: each for each in containers if (name := each.environment.get("QUORATE_NODE"))}
        if not self._nodes:
            raise Unavailable(
                f"the Compose project has no nodes; start them with `{self._compose.name} up --build --detach`, or select another "
                "project with COMPOSE_PROJECT_NAME"
            )
        self._proxy = next((each for each in containers if "proxy" in each.command[:1]), None)
        self._lock = Lock()
        self._states = {each.id: each for each in (*self._nodes.values(), self._proxy) if each is not None}
        self._states_expire_s = monotonic() + STATE_AGE_S_MAX

    @property
    def description(self) -> str:
        return f"the Compose project {next(iter(self._nodes.values())).project}"

    @property
    def options(self) -> tuple[str, ...]:
        return ("--compose",)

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
        return next(iter(self._nodes.values())).environment.get(f"QUORATE_{name.upper().replace('.', '__')}", "").lower()

    @property
    def warning(self) -> str:
        """A message that names the configured members that have no container, or an empty string if there are none."""
        with suppress(ValueError):  # The members are configured in another way.
            members = json.loads(next(iter(self._nodes.values())).environment.get("QUORATE_MEMBERS", ""))
            if missing := [name for name in members if name not in self._nodes]:
                command = f"QUORATE_ENGINE={self.engine} {self._compose.name} up --detach"
                return f"{self.description} has no container for {', '.join(missing)}; run `{command}`"
        return ""

    def wait_started(self) -> None:
        """Waits for the nodes if the project has only just been started, because `docker compose up --detach` does not."""
        if self.warning or any(each.process.state != "running" for each in self._states.values()):
            return  # The nodes may be unable to become ready, and the command may be the one that repairs that.
        if any(node.health != "starting" for node in self._nodes.values()):
            return
        deadline = monotonic() + START_S
        for name, node in self._nodes.items():
            while self._current(node).health == "starting" and not self._is_ready(name) and monotonic() < deadline:
                sleep_blocking(POLL_S)

    def process(self, name: str) -> Process:
        self._chosen((name,))
        return self._current(self._nodes[name]).process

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
