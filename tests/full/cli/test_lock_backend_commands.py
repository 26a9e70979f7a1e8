"""`quorate lock`, `elect`, `locks` and `runs` as real processes, on each backend that has a URL."""

import asyncio
import signal
from pathlib import Path

import pytest

from tests.support.databases import MariaDB, PostgreSQL, Server, as_administrator, mariadb, postgresql, running
from tests.support.lock_servers import RedisServer, ZooKeeperServer, own_redis, zookeeper_server
from tests.support.ports import reserved_address
from tests.support.primitives.backend_urls import url
from tests.support.primitives.lock_command import Holder, is_alive
from tests.support.terminal import COMMAND, RUN_S, Terminal
from tests.support.waiting import wait_until

__all__ = ["mariadb", "own_redis", "postgresql", "url", "zookeeper_server"]

on_each_backend = pytest.mark.parametrize("url", ["sqlite", "postgresql", "mariadb", "redis", "redis-cluster", "zookeeper"], indirect=True)


def terminal(url: str, folder: Path) -> Terminal:
    shell = Terminal(folder / "no cluster")
    shell.environment["QUORATE_BACKEND"] = url
    return shell


@pytest.fixture
def shell(url: str, tmp_path: Path) -> Terminal:
    return terminal(url, tmp_path)


@on_each_backend
def test_holders_exclude_others_and_are_listed_and_force_released(shell: Terminal) -> None:
    holder = Holder(shell, "lock", "deploy", "--ttl", "6")
    sharing = [Holder(shell, "lock", "gpu", "--permits", "2", "--ttl", "600") for _ in range(2)]
    assert all(each.child for each in [holder, *sharing])
    for words in "deploy -t 0", "deploy -t 0.5", "gpu --permits 2 -t 0":
        assert 124 == shell("lock", *words.split(), "--", "true").code
    assert 9 == shell("lock", "deploy", "--once-per", "1s", "--skipped-code", "9", "--", "true").code
    listed = [(each["kind"], each["name"], [one["token"] for one in each["holders"]]) for each in shell.json("locks")["locks"]]
    assert [("lock", "deploy", [holder.fence]), ("semaphore", "gpu", sorted(each.fence for each in sharing))] == listed

    assert [holder.fence] == [each["token"] for each in shell.json("locks", "--break", "deploy")["taken_from"]]
    code, output = holder.end()
    assert (125, False) == (code, is_alive(holder.child)), output
    assert (1, "deploy is not held\n") == shell("locks", "--break", "deploy")[:2]
    for each in sharing:
        each.process.terminate()
    # A slow machine adds the notice of a long wait.
    assert {(143, "")} == {(code, text.removeprefix("waiting for the lock 'gpu'\n")) for code, text in map(Holder.end, sharing)}
    assert (0, "no locks are held\n", "") == shell("locks")


@pytest.mark.exhaustive(keep=2)
@on_each_backend
def test_each_job_runs_once_and_is_listed(shell: Terminal) -> None:
    names = ["a", "b", "c", "d"]  # Redis Cluster stores them on several nodes.
    for expected in "ran\n", "":
        assert {(0, expected)} == {
            shell("lock", name, "--once-per", "5200w", "--timezone", "UTC", "--", "echo", "ran")[:2] for name in names
        }

    assert names == [run["name"] for run in shell.json("runs")["runs"]]


@pytest.mark.exhaustive(keep=2)
@on_each_backend
def test_deadlocked_scripts_are_shown(shell: Terminal, tmp_path: Path) -> None:
    script = f"echo in $QUORATE_FENCE; until test -e {tmp_path}/go; do sleep 0.05; done; {' '.join(COMMAND)} lock {{}} -- true"
    holders = [Holder(shell, "lock", mine, script=script.format(other)) for mine, other in (("left", "right"), ("right", "left"))]
    assert all(holder.fence for holder in holders)
    (tmp_path / "go").touch()
    [cycle] = wait_until(lambda: shell.json("locks")["deadlocks"], "the deadlock is reported")

    assert {"left", "right"} == {wait["name"] for wait in cycle}
    for holder in holders:
        holder.process.terminate()
    assert {holder.end()[0] for holder in holders} <= {0, 143}, "the second may continue once the first has exited"
    assert [] == shell.json("locks")["locks"]


@pytest.mark.exhaustive(keep=2)
@on_each_backend
def test_the_next_candidate_leads_when_the_leader_dies(shell: Terminal) -> None:
    watching = shell.begin("elect", "scheduler", "--watch")
    assert "no leader\n" == watching.stdout.readline()
    first = Holder(shell, "elect", "scheduler", "--ttl", "4")
    assert first.child
    assert str(first.fence) == watching.stdout.readline().split()[0]
    waiting = shell.begin("elect", "scheduler", "--", "sh", "-c", "echo $QUORATE_FENCE; exit 5")
    first.process.kill()
    out, _ = waiting.communicate(timeout=RUN_S)

    assert (5, True, False) == (waiting.returncode, int(out) > first.fence, is_alive(first.child))
    watching.send_signal(signal.SIGINT)
    assert ("", 0) == (watching.communicate(timeout=RUN_S)[1], watching.returncode)


@pytest.mark.parametrize("kind", [PostgreSQL, RedisServer, ZooKeeperServer])
def test_a_command_gets_sigterm_when_the_server_stops_responding(tmp_path: Path, kind: type[Server]) -> None:
    script = "trap 'echo terminated >&2; exit' TERM; echo in 1; sleep 600 & wait"
    with running(kind, "") as server:
        url = server.url("postgres", "asyncpg") if kind is PostgreSQL else f"{kind.kind}://127.0.0.1:{server.port}"
        holder = Holder(terminal(url, tmp_path), "lock", "a", "--ttl", "4", script=script)
        assert holder.fence
        server.pause()
        try:
            code, output = holder.end()
        finally:
            server.resume()

    assert (125, True, False) == (code, "terminated" in output, "cluster" in output), output


@pytest.mark.parametrize("driver", MariaDB.drivers)
def test_a_database_password_may_contain_special_characters(mariadb: Server, tmp_path: Path, driver: str) -> None:
    database, password = asyncio.run(mariadb.new_database()), "xyzzy@/#: &plugh"
    asyncio.run(as_administrator(mariadb, f"CREATE USER {database} IDENTIFIED BY '{password}'", f"GRANT ALL ON {database}.* TO {database}"))
    for given, code in (password, 0), (f"{password}!", 125):
        ran = terminal(f"mariadb+{driver}://{database}:{given}@127.0.0.1:{mariadb.port}/{database}", tmp_path)("lock", "a", "--", "true")

        assert (code, False) == (ran.code, "xyzzy" in ran.err or "plugh" in ran.err), ran


@pytest.mark.parametrize("url", ["zookeeper"], indirect=True)
def test_a_command_is_not_terminated_if_zookeeper_grants_a_much_shorter_ttl(shell: Terminal) -> None:
    assert (0, "", "") == shell("lock", "a", "--ttl", "3600", "--", "sleep", "0.5")


@pytest.mark.parametrize("url", ["zookeeper"], indirect=True)
def test_a_missing_chroot_is_not_reported_as_having_no_locks(shell: Terminal, url: str) -> None:
    ran = shell("locks", "--backend", f"{url}/missing")

    assert (2, True) == (ran.code, "does not exist" in ran.err)


def test_a_zookeeper_that_is_down_is_reported_once(tmp_path: Path) -> None:
    command = terminal(f"zookeeper://{reserved_address()}", tmp_path).begin("locks", "--timeout", "0.5")

    assert ["error:", "next:"] == [line.split()[0] for line in command.communicate(timeout=RUN_S)[1].splitlines()]


@pytest.mark.parametrize("url", ["sqlite", "redis", "zookeeper"], indirect=True)
@pytest.mark.parametrize("words", [["\udcff"], [""], ["a", "--shared"]], ids=ascii)
def test_a_lock_that_the_backend_cannot_store_is_a_usage_error(shell: Terminal, words: list[str]) -> None:
    assert 2 == shell("lock", *words, "--", "true").code
