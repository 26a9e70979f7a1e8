"""`quorate lock`, `elect`, `locks` and `runs` use the backend that the user has selected, and never show its password."""

import json
import os
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.support.cli.command import Command, Served
from tests.support.databases import Server, postgresql
from tests.support.lock_servers import own_redis, redis_server
from tests.support.ports import reserved_address
from tests.support.primitives.backend_urls import url
from tests.support.redis_topologies import command

__all__ = ["own_redis", "postgresql", "redis_server", "url"]

CENTURY = "5200w"
LINES = [
    "lock a -- true",
    "lock a --once-per 1d --timezone UTC -- true",
    "elect a -- true",
    "elect a --watch",
    "locks",
    "locks --break a",
    "runs",
]


def with_backend(line: str, url: str) -> list[str]:
    name, *rest = line.split()
    return [name, "--backend", url, *rest]


@pytest.mark.parametrize("url", ["redis", "sqlite", pytest.param("postgresql", marks=pytest.mark.full)], indirect=True)
def test_a_job_runs_once_with_a_fencing_token_and_can_be_listed_and_reset(quorate: Command, url: str, tmp_path: Path) -> None:
    (tmp_path / "url").write_text(url)
    url = f"file:{tmp_path}/url"
    job = with_backend(f"lock report --once-per {CENTURY} --timezone UTC --skipped-code 9 -- sh -c", url)
    assert [(0, "no locks are held\n", ""), (0, "no runs are recorded\n", "")] == [
        quorate(name, "--backend", url) for name in ("locks", "runs")
    ]

    assert [7, 0, 9] == [quorate(*job, f"echo $QUORATE_FENCE >> {tmp_path}/tokens; exit {code}").code for code in (7, 0, 0)]
    first, second = map(int, (tmp_path / "tokens").read_text().split())
    assert first < second
    [run] = json.loads(quorate("--backend", url, "runs", "--json").out)["runs"]
    assert ("report", "succeeded") == (run["name"], run["state"])
    assert [0, 1] == [quorate("runs", "report", "--reset", "--backend", url).code for _ in range(2)]


@pytest.mark.parametrize("line", ["locks", "locks --break a", "runs", "runs a --reset"])
def test_an_operator_creates_no_tables(quorate: Command, tmp_path: Path, line: str) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        ran = quorate(*with_backend(line, f"sqlite:///{tmp_path}/shop.db"))

        assert ("", []) == (ran.err, database.execute("SELECT name FROM sqlite_master").fetchall())


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        ("--backend {backend}", "QUORATE_ENDPOINTS={cluster} QUORATE_BACKEND=invalid", "backend"),
        ("--backend env:LOCKS", "LOCKS={backend}", "backend"),
        ("--backend file:{file}", "", "backend"),
        ("", "QUORATE_BACKEND={backend} QUORATE_ENDPOINTS= QUORATE_LOCAL={file}", "backend"),
        ("--endpoints {cluster}", "QUORATE_BACKEND={backend}", "cluster"),
        ("", "QUORATE_BACKEND= QUORATE_ENDPOINTS={cluster}", "cluster"),
        ("--data {file}.absent", "QUORATE_BACKEND={backend}", "there is no local cluster"),
        ("", "", "give its URL with --backend"),
        ("", "QUORATE_BACKEND={backend} QUORATE_ENDPOINTS={cluster}", "are both set"),
        ("--backend {backend} --endpoints {cluster}", "", "--backend and --endpoints each select"),
        ("--backend {backend} --data {file}", "", "--backend and --data each select"),
        ("--backend {backend} --compose", "", "--compose and --backend each select"),
        ("--backend=", "QUORATE_ENDPOINTS={cluster}", "--backend is empty"),
        ("--backend env:LOCKS", "QUORATE_ENDPOINTS={cluster}", "LOCKS is empty"),
        ("--group orders", "QUORATE_BACKEND={backend}", "--group does not apply"),
        ("--user admin --backend {backend}", "", "--user does not apply"),
    ],
)
def test_an_option_overrides_the_environment_and_a_conflict_is_refused(
    quorate: Command, served: Served, redis_server: Server, tmp_path: Path, options: str, variables: str, expected: str
) -> None:
    places = {"backend": f"redis://127.0.0.1:{redis_server.port}", "cluster": served.cluster.endpoints, "file": tmp_path / "url"}
    (tmp_path / "url").write_text(f"{places['backend']}\n")
    name = str(tmp_path)
    record = json.dumps([{"called_at": "2031-01-01T00:00:00+00:00", "who": "somebody", "state": "failed"}])
    command(redis_server, "HSET", f"quorate:once:lock/{name}", "record", record)
    environment = dict(each.split("=") for each in variables.format(**places).split())
    ran = quorate(*options.format(**places).split(), "runs", name, environment=environment)
    command(redis_server, "DEL", f"quorate:once:lock/{name}")

    assert expected in {0: "backend", 1: "cluster"}.get(ran.code, ran.err), ran


@pytest.mark.parametrize("line", LINES)
def test_a_conflict_across_the_subcommand_is_a_usage_error(quorate: Command, line: str) -> None:
    address = reserved_address()
    both = {"QUORATE_BACKEND": f"redis://{address}", "QUORATE_ENDPOINTS": address}

    assert 2 == quorate("--endpoints", address, *with_backend(line, f"redis://{address}")).code
    assert 2 == quorate(*line.split(), environment=both).code


@pytest.mark.parametrize("line", LINES)
@pytest.mark.parametrize("scheme", ["redis", pytest.param("postgresql", marks=pytest.mark.full)])
def test_a_server_that_is_down_is_reported_without_advice_for_a_cluster(quorate: Command, scheme: str, line: str) -> None:
    address = reserved_address()
    ran = quorate(*with_backend(line, f"{scheme}://{address}/0"))

    assert (125 if line.endswith("true") else 3) == ran.code
    assert address in ran.err
    assert ("next: check that the server is running" in ran.err, "cluster" in ran.err, "`quorate" in ran.err) == (True, False, False)


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("line", "code", "seconds"), [("locks --timeout 0.05", 3, 0.05), ("lock a --timeout 0.05 -- true", 125, 2)])
@pytest.mark.parametrize("scheme", ["redis", "postgresql", "mariadb", "zookeeper"])
def test_the_timeout_applies_to_a_silent_server(quorate: Command, scheme: str, line: str, code: int, seconds: float) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        ran = quorate(*with_backend(line, f"{scheme}://127.0.0.1:{silent.getsockname()[1]}/0"))

    assert (code, True) == (ran.code, f"did not respond within {seconds} s" in ran.err), ran


PASSWORDS = ["xyzzy", "xyzzy@plugh", "xyzzy/plugh", "4711/xyzzy", "xyzzy#plugh", "xyzzy?plugh", "xyzzy:plugh", "xyzzy&plugh", "xyzzy plugh"]
PASSWORDS += ["xyzzy[plugh]", "xyzzy%plugh", "xyzzy\nplugh", "xyzzy\udcffplugh"]
URLS = [
    "{scheme}://user:{password}@{address}/0",
    "{scheme}://:{password}@{address}",
    "{scheme}://{address}/0?password={password}",
    "{scheme}://user:{password}@{address}/0?unknown=1",
    "{scheme}://user:{password}@{address}x/0",
    "{scheme}://user:{password}@[::1/0",
    "{scheme}://{address}/0&password={password}",
    "{scheme}://{address}/0?sslmode=require;password={password}",
    "{scheme}+unknown://user:{password}@{address}/0",
    "{scheme}:/user:{password}@{address}/0",
    "jdbc:{scheme}://user:{password}@{address}/0",
    "env:{scheme}://user:{password}@{address}/0",
    "file:{scheme}://user:{password}@{address}/0",
    "host=127.0.0.1 password={password}",
]


def shows_password(ran: object) -> bool:
    return any(part in str(ran) for part in ("xyzzy", "plugh", "4711/"))


@pytest.mark.full(keep=4)
@pytest.mark.parametrize("template", URLS)
@pytest.mark.parametrize("scheme", ["redis", "postgresql", "mysql", "zookeeper"])
def test_no_error_shows_the_password(quorate: Command, caplog: pytest.LogCaptureFixture, scheme: str, template: str) -> None:
    address = reserved_address()
    for password in PASSWORDS:
        url = template.format(scheme=scheme, password=password, address=address)
        given = quorate("locks", "--backend", url)
        ran = quorate("locks", "--timeout", "0.05", environment={"QUORATE_BACKEND": url})

        assert (2, True, False) == (given.code, ran.code in (2, 3), shows_password([given, ran, caplog.text])), (given, ran)


@pytest.mark.parametrize(
    "url", ["redis://:xyzzy@{}", "postgresql://user:xyzzy@{}/shop", "mysql://{}/shop?passwd=xyzzy", "http://user:xyzzy@{}/health"]
)
@pytest.mark.parametrize(
    "line",
    [
        "locks --backend {}",
        "--backend {} runs",
        "lock a --backend={} -- true",
        "elect a --backend {} -- true",
        "transactions explain SELECT --database {}",
        "transactions run --mode tcc --database a={}",
        "transactions run --mode tcc --service a={}",
        "transactions doctor --database a={}",
        "service register a 127.0.0.1:1 --check {} -- true",
    ],
)
@pytest.mark.full(keep=8)
def test_every_option_that_takes_a_url_refuses_a_password(quorate: Command, line: str, url: str) -> None:
    ran = quorate(*line.format(url.format(reserved_address())).split())

    assert (2, True, False) == (ran.code, "other users can read the command line" in ran.err, shows_password(ran)), ran


@pytest.mark.full(keep=3)
@pytest.mark.parametrize(
    "line",
    [
        "locks {}",
        "runs a {}",
        "{} locks",
        "locks --timeout {}",
        "locks --kind {}",
        "locks -e {}",
        "lock a -d {} -- true",
        "locks --backen={}",
    ]
    + ["locks -d --backend={}", "get a --backend {}", "--backend {} get a", "locks --backend {} -e a:1"],
)
def test_a_misplaced_url_is_a_usage_error_without_the_password(quorate: Command, line: str) -> None:
    address = reserved_address()
    for given in (
        f"redis://user:xyzzy@ /#plugh@{address}",
        f"redis://{address}?password=xyzzy@plugh",
        f"redis://u:xyzzy@{address}?password=plugh",
    ):
        ran = quorate(*(word.format(given) for word in line.split()))

        assert (2, False) == (ran.code, shows_password(ran)), ran


def test_a_password_with_special_characters_is_accepted_and_is_not_part_of_advice(quorate: Command, own_redis: Server) -> None:
    password, address = "xyzzy@/#: [plugh", f"127.0.0.1:{own_redis.port}"
    command(own_redis, "ACL", "SETUSER", "user", "on", f">{password}", "~*", "+@all", "-cluster")
    command(own_redis, "HSET", "quorate:once:lock/a", "record", "malformed")
    for login in f"user:{password}@{address}", f"user:{quote(password, safe='')}@{address}", f"user@{address}?password={quote(password)}":
        ran = quorate("runs", "--backend", "env:URL", environment={"URL": f"redis://{login}"})
        assert ("`quorate --backend env:URL runs a --reset`" in ran.err, shows_password(ran)) == (True, False), ran

    ran = quorate("lock", "a", "--", "true", environment={"QUORATE_BACKEND": f"redis://user:xyzzy@{address}"})
    assert (125, True, False) == (ran.code, "rejected the user name or password" in ran.err, shows_password(ran))


@pytest.mark.parametrize("given", ["redis://{}/locks", "redis:///0", "redis://{}?db=x", "zookeeper://{}?use_ssl=1", "sqlite://locks.db"])
def test_a_url_that_could_select_another_place_is_refused(quorate: Command, given: str) -> None:
    assert 2 == quorate("lock", "a", "--backend", given.format(reserved_address()), "--", "true").code


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("scheme", "package", "advice"),
    [
        ("redis", "redis", "pip install '.[redis]'"),
        ("zookeeper", "kazoo", "pip install '.[zookeeper]'"),
        ("postgresql", "sqlalchemy", "pip install '.[transactions]'"),
        ("postgresql", "greenlet", "pip install '.[transactions]'"),
        ("postgresql+asyncpg", "asyncpg", 'pip install "asyncpg"'),
    ],
)
def test_a_missing_package_is_reported_with_the_command_that_installs_it(scheme: str, package: str, advice: str) -> None:
    program = f"import sys; sys.modules[{package!r}] = None; from quorate.cli.main import main; sys.exit(main())"
    environment = os.environ | {"LOCKS": f"{scheme}://{reserved_address()}/0"}
    words = with_backend("lock a -- true", "env:LOCKS")
    ran = subprocess.run([sys.executable, "-c", program, *words], env=environment, capture_output=True, text=True)

    assert (2, True) == (ran.returncode, advice in ran.stderr), ran
