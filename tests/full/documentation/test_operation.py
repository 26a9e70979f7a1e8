"""The blocks of docs/operations/backup.md that save and restore a survivor, typed twice: the second time stops and changes nothing."""

import shutil
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour

pytestmark = [pytest.mark.timeout(300)]


def test_saving_merging_and_restoring_a_second_time_fails_and_replaces_nothing(tmp_path: Path) -> None:
    def type_twice(command: str, result: Path) -> None:
        tour.run(command, codes=[0])
        first = result.read_bytes()
        tour.run(command, codes=range(1, 256))
        assert first == result.read_bytes()

    section = page("docs/operations/backup.md").partition("## Recovering from surviving nodes")[2].partition("### Revisions")[0]
    save, merge, restore = (block.body for block in blocks(section))
    tour = Tour(tmp_path)
    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.start()
        cluster.wait_ready()
        tour.environment["QUORATE_ENDPOINTS"] = cluster.endpoints
        tour.run("quorate put x 1", codes=[0])
        cluster.kill()

        type_twice(save.replace("/var/lib/quorate", str(cluster.data_path("n1"))), tmp_path / "n2.backup")
        shutil.copy(tmp_path / "n2.backup", tmp_path / "n3.backup")
        type_twice(merge, tmp_path / "merged.backup")
        shutil.copy(tmp_path / "merged.backup", tmp_path / "cluster.backup")
        cluster.wipe("n1")
        # The last line would run a node until it is stopped, so it only records that it was reached.
        restore = restore.replace("quorate node", "echo >>started").replace(
            "/etc/quorate/n1.toml", str(cluster.directory.config_path("n1"))
        )
        type_twice(restore, tmp_path / "started")
        cluster.start()
        cluster.wait_ready()

        assert "1" == tour.run("quorate get x", codes=[0])
