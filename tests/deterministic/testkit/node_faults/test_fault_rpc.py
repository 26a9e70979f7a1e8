"""The fault-injection RPCs for disks and clocks, which inject only the faults that are explicitly requested."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from quorate.clock import SkewedClock
from quorate.cluster.client.faults import CLOCK, DISK, FaultPeriod
from quorate.cluster.storage.files import RealFiles, read_file
from quorate.errors import BadRequest
from quorate.testkit.node_faults.fault_rpc import FaultService
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles
from tests.deterministic.cluster.kv.serving import Client
from tests.support.clocks import VirtualClock
from tests.support.waiting import until


class Node:
    """A node with fault injection enabled."""

    def __init__(self, files: FaultyFiles | None) -> None:
        self.manual = VirtualClock()
        self.clock = SkewedClock(self.manual)
        self.faulty_files = files
        self.client = Client()
        self.death = asyncio.Event()
        self.service = FaultService(self.clock, files, self.death.set)
        self.methods = self.service.methods()

    def reported(self) -> dict[str, Any]:
        self.ask("fault_status")
        answer = self.client.replies[1]
        assert isinstance(answer, dict)
        return answer

    def ask(self, method: str, *params: object) -> None:
        self.client.replies.clear()
        self.methods[method].handler(self.client.connection, 1, *params)
        self.client.take()


async def test_a_node_reports_when_its_faults_began_and_ended() -> None:
    node = Node(FaultyFiles(RealFiles()))
    node.ask("fault_disk", {"stall": True}, 1_000, "")
    await asyncio.sleep(2)
    node.ask("fault_clock", 2_000, 0, 0, "")
    await asyncio.sleep(3)

    assert (
        FaultPeriod(CLOCK, "clock n1", "the clock of n1 is 2 s ahead", 3_000, None),
        FaultPeriod(DISK, "disk n1", "the disk of n1 is stalled", 5_000, 4_000),
    ) == node.service.report("n1").periods


async def test_faults_of_the_disk_are_all_set_at_once() -> None:
    node = Node(FaultyFiles(RealFiles()))
    assert node.faulty_files is not None
    node.ask("fault_disk", {"fail_sync": 5, "sync_delay_ms": 20}, 0, "")
    first = node.faulty_files.faults
    node.ask("fault_disk", {}, 0, "")

    assert Faults(fail_sync=5, sync_delay_ms=20) == first
    assert Faults() == node.faulty_files.faults
    assert {1: None} == node.client.replies


@pytest.mark.parametrize(
    ("wanted", "complaint"), [({"melt": 1}, "unknown disk fault 'melt'; known faults: fail_sync"), ({"fail_sync": "x"}, "must be a number")]
)
async def test_an_invalid_fault_is_refused_and_changes_nothing(wanted: dict[str, object], complaint: str) -> None:
    node = Node(FaultyFiles(RealFiles()))
    assert node.faulty_files is not None
    with pytest.raises(BadRequest, match=complaint):
        node.ask("fault_disk", wanted, 0, "")

    assert Faults() == node.faulty_files.faults


async def test_a_disk_without_the_fault_layer_cannot_be_made_to_fail() -> None:
    with pytest.raises(BadRequest, match=r"faults\.files = true"):
        Node(None).ask("fault_disk", {"fail_sync": 5}, 0, "")


async def test_the_clock_jumps_once_and_drifts_from_then_on_and_a_later_fault_replaces_that() -> None:
    node = Node(None)
    node.ask("fault_clock", 1_000, 100_000, 0, "")
    node.manual.pass_ms(1_000)
    assert 1_100 == node.clock.offset_ms
    node.ask("fault_clock", 1_000, 0, 0, "")
    assert 1_000 == node.clock.offset_ms
    node.ask("fault_clock", 0, 200, 0, "")

    assert (0, 200) == (node.clock.offset_ms, node.clock.drift_ppm)


async def test_a_fault_is_ended_only_by_its_id_and_not_after_it_was_replaced() -> None:
    node = Node(FaultyFiles(RealFiles()))
    for by, delay_ms in (("older", 20), ("newer", 50)):
        node.ask("fault_disk", {"sync_delay_ms": delay_ms}, 60_000, by)
        node.ask("fault_clock", delay_ms, 0, 60_000, by)
    node.ask("fault_heal", True, True, "older")
    between = node.reported()
    node.ask("fault_heal", True, True, "newer")
    after = node.reported()

    assert ({"sync_delay_ms": 50}, 50) == (between["disk"], between["clock_offset_ms"])
    assert ({}, 0) == (after["disk"], after["clock_offset_ms"])


async def test_a_fault_expires_after_its_ttl_and_a_later_fault_has_its_own_ttl() -> None:
    node = Node(FaultyFiles(RealFiles()))
    node.ask("fault_disk", {"fail_sync": 5}, 20, "")
    node.ask("fault_clock", 1_000, 0, 20, "")
    await until(lambda: not node.reported()["disk"] and not node.clock.offset_ms, "the end of both faults")
    node.ask("fault_disk", {"fail_sync": 5}, 1, "")
    node.ask("fault_disk", {"fail_sync": 6}, 60_000, "")
    await asyncio.sleep(0.002)  # the first fault's ttl expires, which must have no effect

    assert {"fail_sync": 6} == node.reported()["disk"]
    with pytest.raises(BadRequest, match="ttl_ms must be from 0"):
        node.ask("fault_disk", {}, -1, "")


async def test_heal_clears_the_requested_faults_and_their_timers() -> None:
    node = Node(FaultyFiles(RealFiles()))
    node.ask("fault_disk", {"stall": True}, 60_000, "")
    node.ask("fault_clock", -500, 1_000, 60_000, "")
    node.ask("fault_heal", True, False, "")
    half = node.reported()
    node.ask("fault_heal", False, True, "")
    whole = node.reported()

    names = ("disk", "disk_ends_in_ms", "clock_offset_ms", "clock_drift_ppm", "clock_ends_in_ms")
    assert [{}, 0, -500, 1_000, 60_000] == [half[name] for name in names]
    assert [{}, 0, 0, 0, 0] == [whole[name] for name in names]


@pytest.mark.parametrize("torn", [False, True])
async def test_a_crash_reports_unsynced_data_and_then_ends_the_process(tmp_path: Path, torn: bool) -> None:
    """No unsynced data reaches the disk. In a torn crash, everything except the end of the last write does."""
    node = Node(files := FaultyFiles(RealFiles()))
    path = str(tmp_path / "log")
    file = files.create(path)
    file.sync()
    files.sync_directory(str(tmp_path))
    file.write((b"x" * 500,), 0)
    file.write((b"y" * 200,), 500)
    node.ask("fault_crash", torn, 7, 1)
    assert files.faults.stall
    await asyncio.wait_for(node.death.wait(), 10)
    node.client.take()
    below = read_file(RealFiles(), path)

    assert {1: {"unsynced_bytes": 700}} == node.client.replies
    assert below.rstrip(b"y") == (b"x" * 500 if torn else b"")
    assert (600 <= len(below) < 700) == torn
