"""A Docker engine in memory, whose containers come from the real Compose files. tests/full/docker checks the same on a real engine."""

import json
import re
import shlex
import shutil
from functools import cache
from subprocess import CompletedProcess

import yaml

from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeStatus
from quorate.cluster.targets import ComposeCluster, compose, docker
from quorate.errors import Unavailable
from tests.support.paths import ROOT

IMAGE_VARIABLES = {"QUORATE_CLIENT__LISTEN": "0.0.0.0:7001"}
WAITS_TO_BE_ADDED = "waiting to be added: run `quorate member add`"


@cache
def _load(text):
    return yaml.load(text, getattr(yaml, "CSafeLoader", yaml.SafeLoader))["services"]


def services(files, variables):
    """Returns the services that `docker compose up` would start."""

    def read(file):
        return _load(re.sub(r"(?<!\$)\$\{(\w+):-(.*?)\}", lambda each: variables.get(each[1], each[2]), (ROOT / file).read_text()))

    def merge(old, new):
        environment = old.get("environment", {}) | new.get("environment", {})
        return old | new | {"environment": environment, "ports": old.get("ports", []) + new.get("ports", [])}

    found = {}
    for file in files:
        for name, service in read(file).items():
            base = read(service["extends"]["file"])[service["extends"]["service"]] if "extends" in service else found[name]
            found[name] = merge(base, service)
    return {name: service for name, service in found.items() if service.get("deploy", {}).get("replicas", 1)}


class FakeDocker:
    """Serves `ComposeCluster`, and follows the commands that it suggests. Time passes only when the cluster sleeps."""

    def __init__(self, patch):
        self.services, self.files, self.variables = {}, [], {}
        self.members_by_engine, self.key_count = {}, 0
        self.health, self.silent, self.now_s = "healthy", set(), 0.0
        patch.chdir(ROOT)
        patch.delenv("COMPOSE_FILE", raising=False)
        patch.setattr(shutil, "which", str)
        patch.setattr(docker, "_run", self._run)
        patch.setattr(compose, "monotonic", lambda: self.now_s)
        patch.setattr(compose, "sleep_blocking", lambda _: setattr(self, "now_s", self.now_s + 1))
        patch.setattr(ComposeCluster, "status", lambda _, name, **options: self._status(name))
        patch.setattr(ComposeCluster, "statuses", lambda it: {name: None if name in self.silent else it.status(name) for name in it.names})
        patch.setattr(ComposeCluster, "call", lambda *_: {"files": True})

    @property
    def members(self):
        nodes = [name for name in self.services if name != "proxy"]
        return self.members_by_engine.setdefault(self.services["n1"]["environment"]["QUORATE_ENGINE"], nodes)

    def follow(self, line):
        """Runs a shell command line, and returns the project as a new command would find it."""
        for words in map(shlex.split, line.split(" && ")):
            match [word for word in words if "=" not in word]:
                case ["quorate", "--compose", "member", "add", name]:
                    assert name in self.services.keys() - self.members
                    self.members.append(name)
                case ["quorate", "--compose", "member", "remove", name]:
                    self.members.remove(name)
                case ["docker", "compose", "down"]:
                    self.services = {}
                case ["docker", "compose", *options, "up", "--detach"]:
                    files = options[1::2] or ["docker-compose.yml"]
                    assert not self.services or files[0] == self.files[0], "the old containers still hold the ports"
                    self.files, self.variables = files, dict(word.split("=") for word in words if "=" in word)
                    self.services = services(self.files, self.variables)
                    assert self.members
                case _:
                    raise AssertionError(words)
        return ComposeCluster()

    def _status(self, name):
        if name in self.silent:
            raise Unavailable(f"{name} did not respond")
        group = GroupStatus(keys=self.key_count, members=tuple(MemberStatus(name=each) for each in self.members))
        is_member = name in self.members
        return NodeStatus(node=name, ready=is_member, ready_detail="" if is_member else WAITS_TO_BE_ADDED, groups={"default": group})

    def _run(self, command, *_, **__):
        printed = json.dumps([self._describe(name) for name in command[2:]]) if command[1] == "inspect" else " ".join(self.services)
        return CompletedProcess(command, 0, printed, "")

    def _describe(self, name):
        service = self.services[name]
        labels = {"project": "fake", "service": name, "project.config_files": ",".join(self.files), "project.working_dir": str(ROOT)}
        ports = [port.split(":") for port in service["ports"]]
        return {
            "Id": name,
            "Image": service["image"],
            "Config": {
                "Image": service["image"],
                "Cmd": service["command"],
                "Env": [f"{variable}={value}" for variable, value in (IMAGE_VARIABLES | service["environment"]).items()],
                "Labels": {docker.LABEL + label: value for label, value in labels.items()},
            },
            "State": {"Status": "running", "StartedAt": "then", "ExitCode": 0, "Health": {"Status": self.health}},
            "HostConfig": {
                "NetworkMode": "fake_default",
                "PortBindings": {f"{inner}/tcp": [{"HostIp": host, "HostPort": outer}] for host, outer, inner in ports},
            },
            "NetworkSettings": {"Ports": None},
        }
