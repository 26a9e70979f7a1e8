"""A node stops cleanly when the process that started it ends."""

from pathlib import Path

import pytest

from tests.support.cluster.processes import running_cluster


@pytest.mark.full
def test_an_attached_node_still_shuts_down_gracefully(tmp_path: Path) -> None:
    """The thread that waits for the end of standard input must leave the signal to the node."""
    with running_cluster(tmp_path, nodes=1) as cluster:
        cluster.stop()

        assert 0 == cluster.exit_code("n1")
        assert (cluster.data_path("n1") / "clean.json").exists()
