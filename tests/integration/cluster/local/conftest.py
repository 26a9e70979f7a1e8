"""Local clusters whose nodes are scripted processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.integration.cluster.local.scripted import scripted


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with LocalCluster.create(tmp_path / "c", nodes=3, command=scripted()) as cluster:
        yield cluster
