"""A local cluster with small log segments, and checks of the state of its nodes."""

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.decoding import decode_range
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import Consistency
from tests.support.cluster.processes import STEADY, running_cluster
from tests.support.waiting import PATIENCE_S, until

SMALL_LOGS = {"log": {"segment_mib": 1, "snapshot_mib": 1, "keep_mib": 0}, "logging": {"format": "json"}}
"""A snapshot for every MiB, with no log kept below it, so that a node that has missed more needs a snapshot."""
VALUE = b"v" * 4_000


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", engine=engine, settings=SMALL_LOGS | STEADY) as made:
        yield made


def log_events(cluster: LocalCluster, name: str, event: str) -> list[dict[str, object]]:
    """The log lines of one node with this event, oldest first; groups other than the default group are ignored."""
    lines = [json.loads(line) for line in cluster.log_path(name).read_text().splitlines() if line.startswith("{")]
    return [line for line in lines if line["event"] == event and line.get("group", "default") == "default"]


async def put_many(cluster: LocalCluster, beginning: str, count: int) -> None:
    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        for start in range(0, count, 50):
            await asyncio.gather(*(client.put(f"{beginning}{number}", VALUE) for number in range(start, min(count, start + 50))))


def state(cluster: LocalCluster, name: str) -> dict[bytes, tuple[bytes, int]]:
    """Everything that this very node has applied, each key with its value and version."""
    found: dict[bytes, tuple[bytes, int]] = {}
    start = b""
    while True:
        query = commands.encode(commands.range(start, b"", limit=100))
        answer = cluster.call(name, "query", "default", int(Consistency.LOCAL), query, timeout_s=PATIENCE_S)
        assert isinstance(answer, bytes)
        page = decode_range(answer)
        found |= {item.key: (item.value, item.version) for item in page.items}
        if not page.more:
            return found
        start = page.items[-1].key + b"\0"


async def settled(cluster: LocalCluster) -> None:
    """Waits until all nodes have applied the same entries. No client may write meanwhile."""

    def is_so() -> bool:
        groups = [cluster.status(name, timeout_s=PATIENCE_S).groups["default"] for name in cluster.names]
        return 1 == len({group.applied for group in groups} | {group.commit for group in groups})

    await until(is_so, "all have applied the same", blocking=True)
