"""`quorate service` and `quorate dns` on a real cluster."""

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster.processes import running_cluster

QUORATE = [sys.executable, "-m", "quorate.cli.main"]


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[dict[str, str]]:
    with running_cluster(tmp_path / "cluster") as cluster:
        yield os.environ | {"QUORATE_ENDPOINTS": ",".join(map(cluster.client_address, cluster.names))}


def test_a_command_is_discoverable_while_it_runs(environment: dict[str, str]) -> None:
    inner = f"{' '.join(QUORATE)} service list billing --json; exit 3"
    words = [*QUORATE, "service", "register", "billing", "10.0.0.7:80", "--tag", "v2", "--zone", "a", "--", "sh", "-c", inner]
    ran = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=60)
    after = subprocess.run([*QUORATE, "service", "list"], env=environment, capture_output=True, text=True, timeout=60)

    assert (3, "") == (ran.returncode, ran.stderr)
    [found] = json.loads(ran.stdout)
    assert found.pop("by")
    assert {"service": "billing", "address": "10.0.0.7:80", "healthy": True, "zone": "a", "weight": 1, "tags": ["v2"]} == found
    assert "no instances are registered\n" == after.stdout


@pytest.mark.skipif(shutil.which("dig") is None, reason="needs dig (Debian: bind9-dnsutils)")
def test_dig_finds_the_nodes_of_the_cluster(environment: dict[str, str]) -> None:
    words = [*QUORATE, "dns", "--listen", "127.0.0.1:0", "--domain", "internal"]
    with subprocess.Popen(words, env=environment, stderr=subprocess.PIPE, text=True) as server:
        assert server.stderr is not None
        port = server.stderr.readline().partition(";")[0].rpartition(":")[2]
        output = subprocess.run(["dig", "-p", port, "@127.0.0.1", "n1.node.internal", "+short"], capture_output=True, text=True, timeout=60)
        server.send_signal(signal.SIGINT)

        assert "127.0.0.1\n" == output.stdout
        assert 0 == server.wait(timeout=60)
