"""Real nodes start, replicate a write and serve a read on each engine. The other smoke tests cover Raft."""

from pathlib import Path

import pytest

from quorate import connect
from quorate.protocols.engines import ENGINES
from tests.support.cluster.processes import running_cluster
from tests.support.cluster.small_logs import state
from tests.support.waiting import PATIENCE_S, until


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("engine", [name for name in ENGINES if name != "raft"])
async def test_a_write_is_read_back_and_reaches_every_node(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path, engine=engine) as cluster:
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            await client.put("greeting", "hello")

            assert b"hello" == (await client.get("greeting")).value
            assert engine == (await client.status()).engine
        await until(lambda: all(state(cluster, name) for name in cluster.names), "every node has applied the write", blocking=True)

        assert [{b"greeting": (b"hello", 1)}] * 3 == [state(cluster, name) for name in cluster.names]
