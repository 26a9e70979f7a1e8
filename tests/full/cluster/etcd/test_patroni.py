"""Patroni keeps its leader key in our cluster: first its etcd3 layer alone, then two real members with PostgreSQL."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import httpx
import psycopg
import pytest
import yaml

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from tests.support.cluster.secured_cluster import PASSWORD
from tests.support.databases import PostgreSQL
from tests.support.documentation.pages import blocks, page
from tests.support.etcd.third_party import cluster, cluster_with_user, python_clients, tls_files
from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["cluster"]
pytestmark = pytest.mark.failover

LONG_TTL_S = 600
TAKEOVER_S = 120
"""Covers initdb, a base backup, or several of Patroni's loops on a busy machine."""


class Member:
    """One process of tests/support/etcd/patroni_member.py."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process

    def begin(self, step: str) -> None:
        print(step, file=self.process.stdin, flush=True)

    def result(self) -> object:
        return json.loads(self.process.stdout.readline())

    def __call__(self, step: str) -> object:
        self.begin(step)
        return self.result()


@pytest.fixture
def member() -> Iterator[Callable[..., Member]]:
    """Starts a member that is given one address, and learns the others from the member list. `section` is added to its etcd3 settings."""
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(python_clients())}
    with ExitStack() as running:

        def start(name: str, address: str, ttl_s: int = LONG_TTL_S, **section: str) -> Member:
            arguments = [name, str(ttl_s), json.dumps({"hosts": [address]} | section)]
            program = [sys.executable, "-P", ROOT / "tests/support/etcd/patroni_member.py", *arguments]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            process = running.enter_context(subprocess.Popen(program, env=environment, text=True, **pipes))
            running.callback(process.kill)
            return Member(process)

        yield start


def wait_for_leader(name: str | None, *members: Member) -> None:
    """Patroni answers from a cache that a watch keeps current."""
    wait_until(lambda: all(name == member("leader") for member in members), f"the members see {name} as the leader")


def test_one_member_wins_the_race_renews_and_hands_over(cluster: LocalCluster, member: Callable[..., Member]) -> None:
    members = {name: member(name, address) for name, address in zip("abc", cluster.etcd_endpoints)}
    assert [True] * 3 == [one("join") for one in members.values()]
    wait_until(lambda: ["a", "b", "c"] == members["a"]("members"), "all members are listed")

    for one in members.values():
        one.begin("acquire")
    [winner] = [name for name, one in members.items() if one.result()]
    wait_for_leader(winner, *members.values())
    leader, (successor, other) = members.pop(winner), members
    assert [True] * 3 == [leader(step) for step in ("renew", "remember", "renew_with_a_new_lease")]
    assert not members[other]("release")

    assert leader("release")
    wait_for_leader(None, *members.values())
    assert leader("renew_with_a_new_lease"), "the inner transaction creates the missing key"
    assert leader("release")
    assert members[successor]("acquire")
    assert not leader("renew_with_a_new_lease")
    wait_for_leader(successor, leader, members[other])


def test_the_key_of_a_dead_leader_expires(cluster: LocalCluster, member: Callable[..., Member]) -> None:
    survivor, dying = member("a", cluster.etcd_endpoints[0]), member("b", cluster.etcd_endpoints[1], ttl_s=5)
    assert survivor("join") and dying("acquire")
    wait_until(lambda: dying("acquire") or "b" == survivor("leader"), "the survivor sees the leader")

    dying.process.kill()

    wait_for_leader(None, survivor)
    assert survivor("acquire")


@pytest.mark.every_engine
def test_the_leader_keeps_its_key_when_our_leader_dies(tmp_path: Path, engine: str, member: Callable[..., Member]) -> None:
    """One member logs in with a password and the other has a certificate."""
    with cluster_with_user(tmp_path / "quorate", "patroni", engine=engine) as secured:
        node, (authority, certificate, key) = secured.wait_leader(), tls_files(secured, "patroni")
        leader = member("a", secured.etcd_address(node), protocol="https", cacert=authority, username="patroni", password=PASSWORD)
        standby = member("b", secured.etcd_address(node), protocol="https", cacert=authority, cert=certificate, key=key)
        assert leader("acquire") and standby("join")

        secured.kill(node)

        assert leader("renew")
        assert not standby("acquire")
        assert leader("release")
        wait_for_leader(None, standby)
        assert standby("acquire")


class Patroni:
    """A real Patroni with its PostgreSQL, configured as in the guide."""

    def __init__(self, name: str, directory: Path, endpoints: list[str]) -> None:
        self._name, self._directory = name, directory
        self._api_port, self._port = free_ports(2, directory)
        [block] = blocks(page("docs/guides/etcd.md"), "yaml")
        settings = yaml.safe_load(block.body)
        settings["etcd3"]["hosts"] = endpoints
        api, database = (dict.fromkeys(("listen", "connect_address"), f"127.0.0.1:{port}") for port in (self._api_port, self._port))
        settings |= {
            "name": name,
            "restapi": api,
            "bootstrap": {"dcs": {"loop_wait": 1}, "initdb": ["no-sync", {"auth": "trust"}, {"locale": "C"}]},
            "watchdog": {"mode": "off"},
            "postgresql": database
            | {
                "data_dir": str(directory / name),
                "bin_dir": str(Path(PostgreSQL.program("postgres")).parent),
                "pgpass": str(directory / f"{name}.pgpass"),
                "authentication": {"superuser": {"username": "admin"}, "replication": {"username": "admin"}},
                "parameters": {"unix_socket_directories": "", "fsync": "off", "shared_buffers": "16MB"},
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
            },
        }
        (directory / f"{name}.yaml").write_text(yaml.safe_dump(settings))

    @contextmanager
    def running(self) -> Iterator[None]:
        """Ends with SIGTERM, on which Patroni stops PostgreSQL and releases the leader key."""
        user = [f"--reuid={PostgreSQL.system_user}", "--regid=nogroup", "--clear-groups"] if PostgreSQL.system_user else []
        python = os.path.realpath(sys.executable)  # The virtual environment may be in a directory that the user cannot enter.
        command = ["setpriv", *user, "--pdeathsig", "TERM", python, "-m", "patroni", f"{self._name}.yaml"]
        environment = {"PATH": os.environ["PATH"], "HOME": str(self._directory), "PYTHONPATH": str(self._directory / "packages")}
        with subprocess.Popen(command, cwd=self._directory, env=environment) as process:
            try:
                yield
            finally:
                process.terminate()
                process.wait(TAKEOVER_S)

    def wait_for_role(self, role: str) -> None:
        def has_role() -> bool:
            with suppress(httpx.TransportError):
                return httpx.get(f"http://127.0.0.1:{self._api_port}/{role}", trust_env=False, timeout=PATIENCE_S).is_success
            return False

        wait_until(has_role, f"{self._name} is the {role}", patience_s=TAKEOVER_S)

    def sql(self, statement: str) -> list[tuple]:
        with psycopg.connect(host="127.0.0.1", port=self._port, user="admin", dbname="postgres", autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []


@pytest.fixture
def directory() -> Iterator[Path]:
    """PostgreSQL refuses to run as root, so Patroni and its packages are in a directory of the user who runs it."""
    packages = python_clients()
    if PostgreSQL.program("postgres") is None:
        pytest.skip(f"postgres is not installed: apt-get install {PostgreSQL.package}")
    with tempfile.TemporaryDirectory(prefix="quorate-patroni-") as name:
        shutil.copytree(packages, Path(name, "packages"))
        if PostgreSQL.system_user:
            shutil.chown(name, PostgreSQL.system_user)
        yield Path(name)


@pytest.mark.timeout(5 * TAKEOVER_S)
def test_postgresql_fails_over_after_our_cluster_has(cluster: LocalCluster, directory: Path) -> None:
    first, second = (Patroni(name, directory, cluster.etcd_endpoints) for name in ("first", "second"))
    with ExitStack() as primary, ExitStack() as replica:
        primary.enter_context(first.running())
        first.wait_for_role("primary")
        replica.enter_context(second.running())
        second.wait_for_role("replica")

        cluster.kill(cluster.wait_leader())
        cluster.wait_leader()
        first.sql("CREATE TABLE orders AS SELECT 1 AS id")
        wait_until(lambda: second.sql("SELECT 1 FROM pg_tables WHERE tablename = 'orders'"), "the replica has the table")
        primary.close()

        second.wait_for_role("primary")
        wait_until(lambda: [(False,)] == second.sql("SELECT pg_is_in_recovery()"), "the promotion is complete")
        second.sql("INSERT INTO orders VALUES (2)")
        assert [(1,), (2,)] == second.sql("SELECT id FROM orders ORDER BY id")
