"""Relays between this release and the previous one, with real nodes."""

from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from tests.support.older_release import install_older_release
from tests.support.waiting import PATIENCE_S


@pytest.mark.parametrize(("older", "newer"), [("n1", "n2"), ("n2", "n1")])
async def test_nodes_of_this_release_and_the_previous_one_relay_to_each_other(tmp_path: Path, older: str, newer: str) -> None:
    environment = install_older_release(tmp_path / "older")
    with LocalCluster.create(tmp_path / "nodes", nodes=2) as cluster:
        cluster.configure("n2", {"priority": 0})
        cluster.start(older, environment=environment)
        cluster.start(newer)
        cluster.wait_ready()
        async with connect(cluster.addresses["n2"], only_given=True, timeout=PATIENCE_S) as client:
            assert 1 == (await client.put("key", "")).revision
