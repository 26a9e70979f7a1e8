"""Bad disks under real nodes: a torn tail, a flipped bit, a failing fsync. A node never acknowledges what it cannot keep."""

import asyncio
import errno
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.storage.files import ReadOnlyFiles
from quorate.cluster.storage.recovery import recover_log
from quorate.cluster.storage.segments import Segments
from quorate.cluster.storage.wal import BATCH_HEADER, MARKER
from tests.support.cluster.failing_disk import disk_fails_under_load
from tests.support.cluster.processes import FAULTY, running_cluster
from tests.support.cluster.small_logs import settled
from tests.support.waiting import PATIENCE_S


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path, engine=engine) as made:
        yield made


async def fill(cluster: LocalCluster, writes: int = 200) -> None:
    """Returns once every node has all writes in its log."""
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        for number in range(writes):
            await client.put(f"key-{number}", "x" * 100)
    await settled(cluster)


def last_segment(cluster: LocalCluster, name: str) -> Path:
    return max((cluster.data_path(name) / "wal").glob("segment-*.wal"))


def logged(cluster: LocalCluster, name: str) -> list[dict[str, object]]:
    return [json.loads(line) for line in cluster.log_path(name).read_text("utf-8").splitlines() if line.startswith("{")]


def written_end(path: Path) -> int:
    """Where the zeros of a preallocated segment begin."""
    return len(path.read_bytes().rstrip(b"\0"))


@pytest.mark.full
async def test_a_torn_tail_is_truncated_and_reported(cluster: LocalCluster) -> None:
    await fill(cluster)
    cluster.kill("n2")
    segment = last_segment(cluster, "n2")
    end = recover_log(Segments(ReadOnlyFiles(), str(segment.parent)), [1], lambda *_: None, None).position
    with segment.open("r+b") as file:
        # A power cut leaves the first half of a write that was never acknowledged.
        file.seek(end.offset)
        file.write(BATCH_HEADER.pack(MARKER, 80, end.sequence + 1, end.checksum, 0) + b"x" * 40)
    cluster.start("n2")
    await asyncio.to_thread(cluster.wait_ready, "n2")

    assert any(
        str(line.get("event", "")).startswith("torn tail truncated") and str(segment.name) in str(line) for line in logged(cluster, "n2")
    )


async def test_a_node_with_a_flipped_bit_in_its_log_reports_it_and_is_rebuilt(cluster: LocalCluster) -> None:
    await fill(cluster)
    cluster.kill("n2")
    segment = last_segment(cluster, "n2")
    middle = written_end(segment) // 2
    with segment.open("r+b") as file:
        file.seek(middle)
        byte = file.read(1)[0]
        file.seek(middle)
        file.write(bytes([byte ^ 0x10]))
    cluster.start("n2")
    await asyncio.to_thread(cluster.wait_ready, "n2")
    [suspended, output] = [line["detail"] for line in logged(cluster, "n2") if line["event"] == "alarm raised"]
    assert "keeps its files" in suspended and "quorate recover" not in suspended

    assert f"{segment}: damaged at offset" in output
    assert 200 == cluster.status("n2", timeout_s=PATIENCE_S).groups["default"].keys


@pytest.mark.full
@pytest.mark.failover
async def test_a_leader_whose_fsync_fails_steps_down_and_never_acknowledges(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path, engine=engine, settings=FAULTY) as cluster:
        await disk_fails_under_load(cluster, {"fail_sync": errno.EIO}, "Input/output error")
