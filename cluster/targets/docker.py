"""Runs Docker Compose, version 1 or 2, and reads the state and logs of a project's containers.

Compose itself finds the project, so its variables and its `.env` file apply. Every change goes through Compose. State and logs are read
with `docker`, because the two versions of Compose format them differently and version 1 is too slow to poll.
"""

import json
import secrets
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from quorate.clock import utc_now
from quorate.cluster.targets.records import Process
from quorate.cluster.wire.tcp import join_address
from quorate.errors import Unavailable
from quorate.waits import waiting_for

COMMAND_S = 120.0
"""The time limit of one command. It is much longer than a node's graceful shutdown."""
EVENTS_S = 0.2
"""How long to wait for further events. It allows for a Docker engine whose clock is slightly ahead."""
KILLED_CODE = "137"
"""The exit code of a container whose process received SIGKILL."""
LABEL = "com.docker.compose."
LOOPBACK = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "::1"}
"""The address at which this machine reaches a port that is published on all interfaces."""


@dataclass(frozen=True, slots=True)
class Container:
    """The state of one container at the time it was inspected."""

    id: str
    project: str
    service: str
    image: str
    image_id: str
    """The image that the container runs, even if a later build has taken its name."""
    files: Sequence[Path]
    """The Compose files that the container was created from."""
    command: Sequence[str]
    environment: Mapping[str, str]
    published: Mapping[str, str]
    """The host address of each published port, keyed by the container's port."""
    network: str
    process: Process
    exit_code: int
    health: str
    """The result of the health check, which is `starting`, `healthy` or `unhealthy`. It is empty unless the container is running."""

    def host_address(self, listen: str) -> str:
        """Returns the address at which the host reaches a listener in the container, or an empty string if its port is not published."""
        return self.published.get(listen.rpartition(":")[2], "")


class Compose:
    """The Compose command of this machine."""

    def __init__(self) -> None:
        if not shutil.which("docker"):
            raise Unavailable(
                "--compose needs the `docker` command; inside a container of the project, omit --compose, and give "
                "--proxy proxy:8474 to chaos commands"
            )
        if _run(["docker", "compose", "version"]).returncode == 0:
            self.name = "docker compose"
        elif shutil.which("docker-compose"):
            self.name = "docker-compose"
        else:
            raise Unavailable("--compose needs `docker compose` or `docker-compose`; install Docker Compose")

    def run(self, *arguments: str) -> str:
        return _output([*self.name.split(), *arguments])

    def containers(self) -> list[Container]:
        """Returns the project's containers, including the stopped ones."""
        try:
            ids = self.run("ps", "--all", "--quiet").split()
        except Unavailable as error:
            raise Unavailable(
                f"{error.message}; check that Docker is running, and run the command in the project's directory or set COMPOSE_FILE"
            ) from None
        return inspect(ids) if ids else []


def inspect(ids: Sequence[str]) -> list[Container]:
    """Returns the current state of the containers, except those that `docker compose run` created."""
    described = json.loads(_output(["docker", "inspect", *ids]))
    return [_container(each) for each in described if each["Config"]["Labels"].get(f"{LABEL}oneoff") != "True"]


def _container(described: Mapping[str, Any]) -> Container:
    config, state = described["Config"], described["State"]
    # Only a running container reports the ports that Docker chose for it.
    ports = (described["HostConfig"]["PortBindings"] or {}) | (described["NetworkSettings"]["Ports"] or {})
    published = {
        port.removesuffix("/tcp"): join_address(LOOPBACK.get(bound[0]["HostIp"], bound[0]["HostIp"]), int(bound[0]["HostPort"]))
        for port, bound in ports.items()
        if bound and bound[0]["HostPort"].isdecimal()
    }
    labels = config["Labels"]
    files = labels.get(f"{LABEL}project.config_files", "").split(",")
    identity = f"{described['Id']}/{state['StartedAt']}"
    process = Process("paused" if state["Status"] == "paused" else "running" if state["Status"] == "running" else "down", identity)
    return Container(
        id=described["Id"][:12],
        project=labels[f"{LABEL}project"],
        service=labels[f"{LABEL}service"],
        image=config["Image"],
        image_id=described["Image"],
        files=[Path(labels.get(f"{LABEL}project.working_dir", ""), each) for each in files if each],
        command=config["Cmd"] or (),
        environment=dict(each.split("=", 1) for each in config["Env"] or () if "=" in each),
        published=published,
        network=described["HostConfig"]["NetworkMode"],
        process=process,
        exit_code=state["ExitCode"],
        health=(state.get("Health") or {}).get("Status", "") if process.state == "running" else "",
    )


def was_exit_requested(identity: str) -> bool:
    """Returns True if a container's process (`Process.identity`) was stopped through Docker, or was killed but not for lack of memory.

    Docker's recent events are used, because the container's state forgets the exit as soon as the container is restarted.
    """
    id, _, started = identity.partition("/")
    options = ["--since", started, "--until", f"{utc_now().timestamp() + EVENTS_S:.3f}", "--filter", f"container={id}"]
    was_stopped = False
    for line in _run(["docker", "events", *options, "--format", "{{json .}}"]).stdout.splitlines():
        match json.loads(line):
            case {"Action": "oom"}:
                return False
            case {"Action": "kill", "Actor": {"Attributes": {"signal": "15"}}}:
                was_stopped = True
            case {"Action": "die", "Actor": {"Attributes": {"exitCode": code}}}:
                return was_stopped or code == KILLED_CODE
    return False


def log(id: str, *options: str) -> Iterator[tuple[str, str]]:
    """Yields Docker's timestamp and the text of each log line. The timestamps have a fixed width, so they sort as text."""
    for line in _output(["docker", "logs", "--timestamps", *options, id], stderr=subprocess.STDOUT).split("\n")[:-1]:
        timestamp, _, text = line.partition(" ")
        yield timestamp, text


def volumes(project: str) -> dict[str, str]:
    """Returns Docker's name of each volume of a project, keyed by its name in the Compose file."""
    template = f'{{{{.Label "{LABEL}volume"}}}} {{{{.Name}}}}'
    listed = _output(["docker", "volume", "ls", "--filter", f"label={LABEL}project={project}", "--format", template])
    return dict(line.split(" ", 1) for line in listed.splitlines())


def run_like(container: Container, script: str, stdin: IO[bytes], *options: str, what: str) -> subprocess.CompletedProcess[str]:
    """Runs a shell script in a temporary container that has the image and the variables of `container`, and no network."""
    return _run(_like(container, script, "--network=none", *options), stdin=stdin, timeout_s=None, what=what)


@contextmanager
def running_like(container: Container, script: str, log: Path, *options: str) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a script like `run_like`, with its output in `log`. The block ends by closing the script's standard input and waiting for it.

    The input also closes if this process is killed, so a script that then exits is never left behind.
    """
    name = f"{container.project}-{container.service}-{secrets.token_hex(4)}"
    command = _like(container, script, f"--name={name}", *options)
    with log.open("wb") as output:
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=output, stderr=output, start_new_session=True)
    try:
        yield process
    finally:
        try:
            process.communicate(timeout=COMMAND_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            _run(["docker", "rm", "--force", name])


def _like(container: Container, script: str, *options: str) -> list[str]:
    options += tuple(f"--env={name}={value}" for name, value in container.environment.items())
    return ["docker", "run", "--rm", "--interactive", "--no-healthcheck", "--entrypoint=bash", *options, container.image_id, "-c", script]


def _output(command: Sequence[str], stderr: int = subprocess.PIPE) -> str:
    done = _run(command, stderr)
    if done.returncode:
        reason = (done.stderr or done.stdout).strip()
        if "Traceback" in reason:  # Version 1 reports an unreachable engine in this way.
            reason = reason.splitlines()[-1]
        raise Unavailable(f"`{shlex.join(command)}` failed: {' '.join(reason.split()).rstrip('.')}")
    return done.stdout


def _run(
    command: Sequence[str],
    stderr: int = subprocess.PIPE,
    *,
    stdin: IO[bytes] | int = subprocess.DEVNULL,
    timeout_s: float | None = COMMAND_S,
    what: str = "",
) -> subprocess.CompletedProcess[str]:
    try:
        with waiting_for(what or f"`{shlex.join(command)}`"):
            return subprocess.run(
                command,
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=stderr,
                encoding="utf-8",
                errors="replace",
                timeout=timeout_s,
                check=False,
                start_new_session=True,  # Ctrl-C must not interrupt the command that restarts a node.
            )
    except subprocess.TimeoutExpired:
        raise Unavailable(f"`{shlex.join(command)}` timed out after {COMMAND_S:g} s") from None
