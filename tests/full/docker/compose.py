"""One run of a compose file under a project name and ports of its own, so that runs never collide."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from uuid import uuid4

from quorate.cluster.local.ports import free_ports
from tests.support.paths import ROOT
from tests.support.waiting import TimedOut, wait_until

NODES = ("n1", "n2", "n3")
FIVE_NODES = (*NODES, "n4", "n5")
HEALTHY_S = 90.0
"""This allows for two cores that are shared with a whole test run. An idle machine needs five seconds."""
TEST_S = 900
"""The time limit of a test that may have to build the image first."""


def compose_command() -> list[str] | None:
    """Compose v2 or 1.29, whichever is here."""
    docker = shutil.which("docker")
    if docker and subprocess.run([docker, "compose", "version"], capture_output=True).returncode == 0:
        return [docker, "compose"]
    compose = shutil.which("docker-compose")
    return [compose] if compose else None


def missing() -> str:
    """The reason why this machine cannot run containers, or an empty string."""
    if not shutil.which("docker"):
        return "no docker command"
    if subprocess.run(["docker", "info"], capture_output=True).returncode:
        return "no Docker engine answers"
    return "" if compose_command() else "neither `docker compose` nor docker-compose"


def inspect_state(container: str) -> dict[str, object]:
    """Returns Docker's state of a container, which is empty if the container does not exist."""
    done = subprocess.run(["docker", "inspect", container], capture_output=True, text=True)
    state: dict[str, object] = json.loads(done.stdout)[0]["State"] if done.returncode == 0 else {}
    return state


def remove_image(tag: str) -> None:
    subprocess.run(["docker", "image", "rm", "--force", tag], capture_output=True)


def exit_code(container: str) -> object:
    return inspect_state(container).get("ExitCode")


class Compose:
    """The three nodes; `destroy` leaves neither container nor volume behind, whatever happened before."""

    def __init__(self, file: str = "docker-compose.yml", services: tuple[str, ...] = NODES, *, image: str = "", override: str = "") -> None:
        self.project = f"quorate-test-{uuid4().hex[:8]}"
        self.services = services
        *ports, self.control = free_ports(len(NODES) + 1, Path(f"/proc/{os.getpid()}"))  # until this process ends
        self.ports = dict(zip(NODES, ports, strict=True))
        self.etcd_ports = dict(zip(NODES, free_ports(len(NODES), Path(f"/proc/{os.getpid()}")), strict=True))
        self.http_ports = dict(zip(NODES, free_ports(len(NODES), Path(f"/proc/{os.getpid()}")), strict=True))
        command = compose_command()
        assert command is not None
        self._command = [*command, "--project-name", self.project, "--file", str(ROOT / file)]
        self._command += ["--file", str(ROOT / override)] if override else []
        self.image = image or f"{self.project}:local"
        self.environment = os.environ | {f"QUORATE_PORT_{name[1:]}": str(port) for name, port in self.ports.items()}
        self.environment |= {f"QUORATE_ETCD_PORT_{name[1:]}": str(port) for name, port in self.etcd_ports.items()}
        self.environment |= {"QUORATE_IMAGE": self.image, "QUORATE_CONTROL": str(self.control), "SHOP_PORT": str(self.control)}
        self.environment |= {f"QUORATE_HTTP_PORT_{name[1:]}": str(port) for name, port in self.http_ports.items()}
        self.environment |= {"COMPOSE_PROJECT_NAME": self.project, "COMPOSE_FILE": str(ROOT / file)}
        extra = [f"QUORATE_{kind}_{number}" for kind in ("PORT", "HTTP_PORT", "ETCD_PORT") for number in (4, 5)]
        self.environment |= dict(zip(extra, map(str, free_ports(len(extra), Path(f"/proc/{os.getpid()}"))), strict=True))
        self.environment["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"

    @property
    def endpoints(self) -> list[str]:
        """Where the host reaches the nodes."""
        return [f"127.0.0.1:{port}" for port in self.ports.values()]

    @property
    def etcd_endpoints(self) -> list[str]:
        """Where the host reaches etcd's API, with docker-compose.etcd.yml as the override."""
        return [f"127.0.0.1:{port}" for port in self.etcd_ports.values()]

    def run(self, *arguments: str, timeout_s: float = 180.0) -> str:
        """One compose command that must succeed."""
        done = subprocess.run([*self._command, *arguments], env=self.environment, capture_output=True, text=True, timeout=timeout_s)
        assert done.returncode == 0, f"compose {' '.join(arguments)}: {done.stdout}{done.stderr}"
        return done.stdout

    def shell(self, line: str, *, code: int = 0) -> str:
        """Runs a command line as a user of this project would, and returns its output without the notices of long waits."""
        words = ["bash", "-c", "exec 2>&1; " + line.replace("docker compose", shlex.join(compose_command()))]
        done = subprocess.run(words, cwd=ROOT, env=self.environment, stdin=subprocess.DEVNULL, capture_output=True, text=True)
        if code == 0 and "\nINCONCLUSIVE" in done.stdout:
            raise TimedOut(done.stdout)
        assert code == done.returncode, f"{line}: {done.stdout}"
        return re.sub(r"(?m)^waiting for .*\n", "", done.stdout)

    def container(self, name: str) -> str:
        """Returns the container's ID, or an empty string. This queries the engine, because Compose 1.29 needs a second for it."""
        labels = [f"com.docker.compose.project={self.project}", f"com.docker.compose.service={name}"]
        filters = [word for label in labels for word in ("--filter", f"label={label}")]
        return subprocess.run(["docker", "ps", "--all", "--quiet", *filters], capture_output=True, text=True, check=True).stdout.strip()

    def health(self, name: str) -> str:
        """Docker's health status of one node: starting, healthy, unhealthy; or gone."""
        container = self.container(name)
        match inspect_state(container) if container else {}:
            case {"Running": True, "Health": {"Status": str(word)}}:
                return word
        return "gone"

    def wait_healthy(self, *names: str) -> None:
        """Waits until the named services, by default all, are healthy. A failure shows their logs."""
        for name in names or self.services:
            self.wait_until(lambda name=name: self.health(name) == "healthy", f"{name} is healthy")

    def wait_until(self, condition: Callable[[], object], what: str) -> None:
        """`waiting.wait_until`, with the logs of the containers in its error."""
        try:
            wait_until(condition, what, patience_s=HEALTHY_S)
        except TimedOut as error:
            error.add_note(self.run("logs", "--tail", "40"))
            raise

    def up(self) -> None:
        self.run("up", "--detach", "--no-build")
        self.wait_healthy()

    def replace(self, name: str, image: str) -> None:
        """Restarts one node with its volume in a container of the given image."""
        self.environment["QUORATE_IMAGE"] = image
        self.run("up", "--detach", "--no-build", name)
        self.wait_healthy()

    def build(self, *services: str) -> None:
        """Builds the images of the named services, by default of all."""
        self.run("build", *services, timeout_s=600)

    def kill(self, name: str) -> None:
        """Sends SIGKILL to the node."""
        subprocess.run(["docker", "kill", self.container(name)], check=True, capture_output=True)

    def destroy(self) -> None:
        self.run("down", "--volumes", "--remove-orphans", "--timeout", "5")
