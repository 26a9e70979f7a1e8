"""Relays between this release and the previous one, with real nodes."""

from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.errors import Unavailable
from tests.support.older_release import RELEASE_0_5, install_older_release
from tests.support.waiting import PATIENCE_S


@pytest.mark.parametrize(("older", "newer"), [("n1", "n2"), ("n2", "n1")])
async def test_a_node_of_a_release_without_relays_is_named_and_relaying_works_once_it_is_upgraded(
    tmp_path: Path, older: str, newer: str
) -> None:
    environment = install_older_release(tmp_path / "older", RELEASE_0_5)
    with LocalCluster.create(tmp_path / "nodes", nodes=2) as cluster:
        cluster.configure("n2", {"priority": 0})
        cluster.start(older, environment=environment)
        cluster.start(newer)
        cluster.wait_ready()
        async with connect(cluster.addresses["n2"], only_given=True, timeout=PATIENCE_S) as client:
            with pytest.raises(Unavailable, match=rf"cannot reach the leader n1 \({older} runs an earlier release"):
                await client.put("key", "", timeout=3)
            cluster.restart(older)

            assert 1 == (await client.put("key", "")).revision
