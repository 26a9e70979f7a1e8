"""Finds the users of etcd that .ci/full installs outside the development environment, and starts the servers that they are tried on."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.security.tls import authority
from tests.support.cluster.processes import follower, running_cluster, wait_complete
from tests.support.cluster.secured_cluster import PASSWORD
from tests.support.documentation.pages import blocks, page
from tests.support.etcd.servers import running_etcd
from tests.support.terminal import Terminal, succeeded

CACHE = Path("~/.cache/quorate").expanduser()


def traefik_program() -> str:
    program = CACHE / "traefik/bin/traefik"
    if not program.exists():
        pytest.skip(f"traefik is not installed: micromamba create -p {CACHE / 'traefik'} -c conda-forge traefik")
    return str(program)


def python_clients() -> Path:
    """Returns the directory with Patroni, etcd3gw and their dependencies."""
    directory = CACHE / "etcd-clients"
    if not (directory / "etcd3gw").exists():
        pytest.skip(f"etcd's clients are missing: pip install --target {directory} 'patroni[etcd3]' psycopg2-binary etcd3gw")
    return directory


def python_with_rust_client() -> Path:
    """Returns an interpreter that has etcd-client-py, the binding of Rust's client."""
    python = CACHE / "etcd-rust-client/bin/python"
    if not python.exists():
        pytest.skip("etcd-client-py is missing; run `.ci/full cluster/etcd`")
    return python


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    """A cluster with the etcd port, for a test that disturbs it."""
    with running_cluster(tmp_path / "quorate", etcd=True, engine=engine) as cluster:
        yield cluster


@contextmanager
def cluster_with_user(directory: Path, user: str, **options: object) -> Iterator[LocalCluster]:
    """Yields a cluster that requires TLS. It has `user`, created by the commands of the guide, with a certificate and PASSWORD."""
    [commands] = [block.body for block in blocks(page("docs/guides/etcd.md"), "sh") if f"quorate user add {user} " in block.body]
    with LocalCluster.create(directory, etcd=True, **options) as cluster:
        cluster.secure()
        authority.create(cluster.record.certificates, nodes={}, users=[user])
        cluster.start()
        wait_complete(cluster)
        terminal = Terminal(directory)
        for command in commands.splitlines():
            succeeded(terminal(*shlex.split(command)[1:]))
        succeeded(terminal("user", "password", user, typed=PASSWORD.encode()))
        yield cluster


def tls_files(cluster: LocalCluster, user: str) -> list[str]:
    """Returns the paths of the authority's certificate, the user's certificate and the user's key."""
    return [str(cluster.record.certificates / name) for name in ("authority.pem", f"{user}.pem", f"{user}.key")]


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
