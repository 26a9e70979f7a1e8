"""Finds the users of etcd that .ci/full installs outside the development environment, and starts the servers that they are tried on."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import follower, running_cluster
from tests.support.etcd.servers import running_etcd

CACHE = Path("~/.cache/quorate").expanduser()


def traefik_program() -> str:
    program = CACHE / "traefik/bin/traefik"
    if not program.exists():
        pytest.skip(f"traefik is not installed: micromamba create -p {CACHE / 'traefik'} -c conda-forge traefik")
    return str(program)


def python_clients() -> Path:
    """Returns the directory with Patroni, etcd3gw and their dependencies."""
    directory = CACHE / "etcd-clients"
    if not directory.exists():
        pytest.skip(f"Patroni and etcd3gw are not installed: pip install --target {directory} 'patroni[etcd3]' psycopg2-binary etcd3gw")
    return directory


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    """A cluster with the etcd port, for a test that disturbs it."""
    with running_cluster(tmp_path / "quorate", etcd=True, engine=engine) as cluster:
        yield cluster


@pytest.fixture(scope="module", params=["etcd", "quorate"])
def address(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of one of our followers, or of a real etcd, which shows that the test expects what etcd does."""
    directory = tmp_path_factory.mktemp(request.param)
    if request.param == "etcd":
        with running_etcd(directory) as address:
            yield address
    else:
        with running_cluster(directory, etcd=True) as cluster:
            yield cluster.etcd_address(follower(cluster))
