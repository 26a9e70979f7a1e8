"""This release's client against a real node of release 0.2.0: older transactions work, and newer requests get a clear error."""

from pathlib import Path

import pytest

from quorate import BadRequest, sync, txn
from quorate.cluster.local import LocalCluster
from tests.support.older_release import RELEASE_0_2, install_older_release


def test_an_older_node_serves_plain_transactions_and_refuses_the_new_features(tmp_path: Path) -> None:
    older = install_older_release(tmp_path / "older", RELEASE_0_2)
    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.start(environment=older)
        cluster.wait_ready()
        with sync.connect(cluster.endpoints, timeout=30) as client:
            assert client.txn().when(txn.absent("k")).then(txn.put("k", "v"), txn.range(descending=True)).commit().succeeded
            with pytest.raises(BadRequest, match="newer release"):
                client.txn().then(txn.nested(then=[txn.put("k", "nested")])).commit()
            with pytest.raises(BadRequest, match="newer release"):
                client.put("k", "required", must_exist=True)
            with pytest.raises(BadRequest, match="newer release"):
                client.range(sort_by="value")
            assert ["v"] == [item.text for item in client.range(revision=client.stats().revision).items]
