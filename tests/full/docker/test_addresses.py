"""Containers that keep their volumes, and all get other addresses at once."""

import json
import subprocess
from contextlib import ExitStack
from uuid import uuid4

import pytest

from tests.full.docker.compose import NODES, TEST_S, missing
from tests.support.waiting import until

pytestmark = [
    pytest.mark.timeout(TEST_S),
    pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}"),
]


def docker(*words: str) -> str:
    done = subprocess.run(["docker", *words], capture_output=True, text=True, timeout=120)
    assert 0 == done.returncode, done
    return done.stdout


def run_nodes(project: str, image: str, hosts: list[str], ending: ExitStack) -> None:
    members = {name: {"number": int(name[1:]), "peer": f"{host}:7101", "client": f"{host}:7001"} for name, host in zip(NODES, hosts)}
    for name, host in zip(NODES, hosts):
        settings = {"CLUSTER": "moving", "NODE": name, "MEMBERS": json.dumps(members), "INSECURE": "true"}
        variables = [f"--env=QUORATE_{setting}={value}" for setting, value in settings.items()]
        own = f"{project}-{name}"
        ending.callback(docker, "rm", "--force", own)
        docker("run", "--detach", f"--name={own}", f"--network={project}", f"--ip={host}", f"--volume={own}:/data", *variables, image)


async def test_the_cluster_survives_a_change_of_all_addresses_at_once(image: str) -> None:
    """n1 gets the address that n2 had, and n2 that of n3; at n1's nobody answers any more."""
    unique = uuid4()
    project, subnet = f"quorate-test-{unique.hex[:8]}", f"198.18.{unique.bytes[0]}"  # RFC 2544: reserved for tests
    hosts = [f"{subnet}.{number}" for number in range(11, 15)]

    def quorate(*words: str) -> str:
        return docker("exec", f"{project}-n1", "quorate", *words, "--endpoints", "127.0.0.1:7001", "--timeout", "60")

    def recorded() -> list[str]:
        return [member["peer_address"].partition(":")[0] for member in json.loads(quorate("member", "list", "--json"))]

    with ExitStack() as ending:
        docker("network", "create", "--internal", f"--subnet={subnet}.0/24", project)
        ending.callback(docker, "network", "rm", project)
        ending.callback(docker, "volume", "rm", "--force", *(f"{project}-{name}" for name in NODES))
        with ExitStack() as first:
            run_nodes(project, image, hosts[:3], first)
            quorate("put", "x", "kept")
        run_nodes(project, image, hosts[1:], ending)

        assert "kept" == quorate("get", "x").strip()
        await until(lambda: hosts[1:] == recorded(), "the new addresses are recorded", blocking=True)
