"""A node's threads allocate from one malloc arena, so that none of them keeps its own peak of freed memory."""

import os
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster

ARENA_BYTES = 64 << 20
"""The size and alignment of the address range that glibc reserves for each additional arena."""


def thread_arenas(pid: int) -> list[str]:
    """Returns the inaccessible mappings that form the unused ends of the arenas."""
    lines = Path(f"/proc/{pid}/maps").read_text().splitlines()
    ranges = [(line, *(int(address, 16) for address in line.split()[0].split("-"))) for line in lines if " ---p " in line]
    return [line for line, start, end in ranges if end % ARENA_BYTES == 0 and end - start > ARENA_BYTES // 2]


@pytest.mark.full
@pytest.mark.parametrize("setting", [None, ("MALLOC_ARENA_MAX", "8"), ("GLIBC_TUNABLES", "glibc.malloc.arena_max=8")], ids=str)
async def test_the_threads_of_a_node_share_one_malloc_arena_by_default(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting) -> None:
    for name in "MALLOC_ARENA_MAX", "GLIBC_TUNABLES":
        monkeypatch.delenv(name, raising=False)
    if setting:
        monkeypatch.setenv(*setting)
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()
        cluster.wait_ready()
        async with connect(cluster.endpoints) as client:
            await client.put("key", "value")
        pid = cluster.pid("n1")

        assert len(os.listdir(f"/proc/{pid}/task")) > 1
        assert bool(setting) == bool(thread_arenas(pid))
