"""The Python examples of the pages run as one session for each page, each on its own cluster.

`print(...)  # text` must print that text, unless the block is marked as one that varies.
"""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from toxiproxy.api import APIConsumer

from quorate.cli.exits import Exit
from quorate.cluster.local import LocalCluster
from quorate.testkit.chaos import record
from tests.support.cluster.processes import running_cluster
from tests.support.documentation.examples import COMMANDS, ELSEWHERE, PRINTED, SESSIONS, run
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour, shape, steps
from tests.support.testkit.chaos.made_records import passed

FIXED_ADDRESS = "127.0.0.1:7001"
"""The placeholder that pages use for an address of the reader's cluster."""
FIXED_CONTROL = "localhost:8474"
"""The placeholder for the fault proxy's address, which is also the default of Toxiproxy's clients."""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    folder = tmp_path / "cluster"
    settings = {"groups": {"orders": {}}, "faults": {"files": True, "admin": True}}
    with running_cluster(folder, proxied=True, settings=settings) as cluster:
        yield cluster


@pytest.fixture
def control(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> str:
    """The address at which the cluster's fault proxy takes faults."""
    assert cluster.record.proxy is not None
    host, port = cluster.record.proxy.control.split(":")
    monkeypatch.setattr(APIConsumer, "host", host)
    monkeypatch.setattr(APIConsumer, "port", int(port))
    return cluster.record.proxy.control


@pytest.mark.parametrize("name", SESSIONS)
async def test_the_examples_print_what_the_page_says(
    name: str, cluster: LocalCluster, control: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = Path(cluster.directory.path).parent
    record.write(passed(), folder / "run.json")
    monkeypatch.setenv("QUORATE_ENDPOINTS", cluster.endpoints)
    monkeypatch.chdir(folder)
    names: dict[str, object] = {"__name__": "__main__"}
    for block in blocks(page(name), "python"):
        if ELSEWHERE.search(block.body):
            continue
        printed = await run(block.body.replace(FIXED_ADDRESS, cluster.endpoints), names)
        if not block.varies:
            assert PRINTED.findall(block.body) == printed.splitlines(), block.body


@pytest.mark.parametrize("name", COMMANDS)
def test_the_commands_print_what_the_page_says(name: str, cluster: LocalCluster, tmp_path: Path) -> None:
    tour = Tour(tmp_path)
    tour.environment["QUORATE_ENDPOINTS"] = cluster.endpoints
    for step in steps(page(name)):
        assert shape(step.output) == shape(tour.run(step.command, codes=(0, 1, Exit.REFUSED))), step.command


def test_the_fault_proxy_accepts_the_documented_faults(cluster: LocalCluster, control: str) -> None:
    commands = [block.body for block in blocks(page("docs/testing/fault-proxy.md"), "sh") if block.body.startswith("curl")]
    assert commands
    for command in commands:
        done = subprocess.run(["bash", "-c", command.replace(FIXED_CONTROL, control)], capture_output=True, text=True, timeout=60)
        assert "slow-leader" == json.loads(done.stdout).get("id"), done
