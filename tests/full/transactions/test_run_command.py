"""`quorate transactions run` as a process, with a real cluster, PostgreSQL, MariaDB and HTTP services."""

import asyncio
import json
import os
import shlex
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from aiohttp import web

from quorate import connect
from quorate.cli.exits import Exit
from quorate.cluster.client import Client
from quorate.cluster.local.ports import free_ports
from quorate.cluster.node.process.termination import KILLED
from quorate.transactions import Coordinator
from quorate.transactions.model.administration import Administration
from tests.full.transactions.web_service import WebService, listening
from tests.support.cluster.processes import STEADY, running_cluster
from tests.support.databases import Server, as_administrator, mariadb, postgresql
from tests.support.waiting import until

__all__ = ["mariadb", "postgresql"]
pytestmark = pytest.mark.failover  # Log shipping hosts no coordinator.

MODES = ("2pc", "3pc", "tcc", "saga")
PASSWORD = "secret"
"""The password of the private MariaDB server and of the HTTP service."""
EXTRAS = ("sqlalchemy", "aiosqlite", "asyncpg", "asyncmy", "psycopg", "pymysql", "greenlet", "sqlglot", "opentelemetry", "httpx")
MAIN = "import sys; sys.modules.update(dict.fromkeys({})); from quorate.cli.main import main; sys.exit(main())"
COMMITS = {
    "2pc": "prepare yes, commit done",
    "3pc": "can-commit yes, pre-commit yes, do-commit done",
    "tcc": "try yes, confirm done",
    "saga": "step done",
}
REFUSALS = {"2pc": "prepare no", "3pc": "can-commit no", "tcc": "try no", "saga": "step failed"}


class Ran(NamedTuple):
    code: int | None
    events: list[dict[str, Any]]
    err: str

    def story(self, name: str) -> str:
        """Returns the protocol's phases for one participant."""
        own = [each for each in self.events if each["participant"] == name and each["phase"] != "work" and "balance" not in each]
        return ", ".join(f"{each['phase']} {each['result']}" for each in own)

    def column(self, phase: str, field: str) -> list[Any]:
        return [each[field] for each in self.events if each["phase"] == phase]


class Shell:
    """Runs the command. The optional packages cannot be imported until a test has asked for databases."""

    def __init__(self, endpoints: str, client: Client) -> None:
        self.client = client
        self.environment = dict(os.environ)
        self.missing: tuple[str, ...] = EXTRAS
        self.prefix = f"quorate --endpoints {endpoints}"

    async def start(self, line: str) -> asyncio.subprocess.Process:
        words, pipe = ["-c", MAIN.format(self.missing), *shlex.split(line)[1:]], asyncio.subprocess.PIPE
        self.process = await asyncio.create_subprocess_exec(sys.executable, *words, env=self.environment, stdout=pipe, stderr=pipe)
        return self.process

    async def type(self, line: str) -> Ran:
        process = await self.start(line)
        out, err = (each.decode() for each in await process.communicate())
        print(line, out, err, sep="\n")
        assert PASSWORD not in out + err
        assert "Traceback" not in err
        return Ran(process.returncode, [json.loads(each) for each in out.splitlines()], err)

    async def run(self, options: str) -> Ran:
        return await self.type(f"{self.prefix} transactions run --json --mode {options}")

    async def recover(self, ran: Ran) -> Ran:
        return await self.type(ran.events[-1]["next"])

    async def keys(self, group: str = "default") -> dict[str, str]:
        return {item.key.decode(): item.text for item in (await self.client.group(group).range(prefix="")).items}


@pytest.fixture
async def shell(tmp_path: Path, engine: str) -> AsyncIterator[Shell]:
    with running_cluster(tmp_path / "cluster", engine=engine, settings={"groups": {"orders": {}}} | STEADY) as cluster:
        async with connect(cluster.endpoints) as client:
            yield Shell(cluster.endpoints, client)
            assert 0 == (await Administration(client).status(limit=1)).total


@pytest.mark.exhaustive(keep=1)
@pytest.mark.every_engine
async def test_the_demo_commits_and_rolls_back_in_every_mode_and_leaves_nothing(shell: Shell) -> None:
    await shell.client.put("quorate-demo/mine", "kept")
    for mode in MODES:
        committed, refused = await asyncio.gather(shell.run(f"{mode} --demo"), shell.run(f"{mode} --demo --vote-no bob"))

        assert (Exit.OK, COMMITS[mode], COMMITS[mode], "") == (
            committed.code,
            committed.story("alice"),
            committed.story("bob"),
            committed.err,
        )
        assert ([100, 100], [70, 130]) == (committed.column("before", "balance"), committed.column("after", "balance"))
        assert (Exit.NO, REFUSALS[mode], ["balance 100"] * 2) == (refused.code, refused.story("bob"), refused.column("after", "result"))
    assert {"quorate-demo/mine": "kept"} == await shell.keys()


@pytest.mark.exhaustive(keep=2)
@pytest.mark.parametrize(
    ("fault", "code", "balances"),
    [
        ("--crash-at first-vote", Exit.NO, (100, 100)),
        ("--crash-at=before-decision", Exit.NO, (100, 100)),
        ("--crash-at after-decision", Exit.OK, (70, 130)),
        ("--vote-no bob --crash-at after-decision", Exit.NO, (100, 100)),
    ],
)
async def test_the_printed_command_recovers_a_crashed_demo(shell: Shell, fault: str, code: int, balances: tuple[int, int]) -> None:
    shell.prefix += " --group orders"
    crashes = [await shell.run(f"{mode} --demo {fault}") for mode in MODES]
    assert 2 * len(MODES) == len(await shell.keys("orders"))

    for crashed in crashes:
        recovered = await shell.recover(crashed)

        assert (KILLED, code) == (crashed.code, recovered.code)
        assert [f"balance {each}" for each in balances] == recovered.column("after", "result")
    assert {} == await shell.keys("orders")
    assert code == (await shell.recover(crashes[0])).code


@pytest.mark.parametrize("mode", ["2pc", "3pc"])
async def test_keys_in_two_groups_change_together_or_not_at_all(shell: Shell, mode: str) -> None:
    await shell.client.put("old", "1")
    options = f"{mode} --delete old --put :user:7=a=b --put orders:7=paid"

    refused, stale = await shell.run(f"{options} --vote-no orders"), await shell.run(f"{options} --expect old=2")
    assert (Exit.NO, Exit.NO, {"old": "1"}, {}) == (refused.code, stale.code, await shell.keys(), await shell.keys("orders"))
    assert refused.story("orders").startswith(REFUSALS[mode])

    assert COMMITS[mode] == (await shell.run(f"{options} --expect old=1")).story("orders")
    assert ({"user:7": "a=b"}, {"7": "paid"}) == (await shell.keys(), await shell.keys("orders"))


async def test_a_missing_group_package_or_transaction_is_named(shell: Shell) -> None:
    assert "no group 'user'" in (await shell.run("2pc --put user:7=a")).err
    assert "[transactions]" in (await shell.run("tcc --database a=sqlite:// --do a=x --cancel a=x")).err
    assert "no record" in (await shell.run(f"2pc --demo --recover {'0' * 32}")).err
    assert "did not reach" in (await shell.run("3pc --demo --vote-no bob --crash-at first-vote")).err


class Accounts(NamedTuple):
    databases: list[tuple[Server, str]]

    async def values(self, column: str = "balance") -> list[object]:
        return [(await as_administrator(server, f"SELECT {column} FROM account", database=name))[0][0] for server, name in self.databases]


@pytest.fixture
async def accounts(shell: Shell, postgresql: Server, mariadb: Server) -> Accounts:
    shell.missing = ()
    databases = [(server, await server.new_database()) for server in (mariadb, postgresql)]
    for variable, (server, name) in zip(("shop", "bank"), databases):
        schema = "CREATE TABLE account (balance INT CHECK (balance >= 0), note TEXT)", "INSERT INTO account VALUES (100, '')"
        await server.execute(*schema, database=name)
        shell.environment[variable] = server.url(name, server.drivers[0])
    return Accounts(databases)


def transfer(mode: str, amount: int) -> str:
    options = [mode]
    for name, change in ("shop", amount), ("bank", f"-{amount}::int"):
        options.append(f"--database {name}=env:{name} --do '{name}=UPDATE account SET balance = balance + {change}'")
        if mode == "3pc":
            options.append(f"--check '{name}=SELECT balance + {change} >= 0 FROM account'")
        if mode == "tcc":
            options.append(f"--confirm \"{name}=UPDATE account SET note = '100% :paid at 12:30:00'\"")
        if mode in ("tcc", "saga"):
            options.append(f"--cancel '{name}=UPDATE account SET balance = balance - {change}'")
    return " ".join(options)


async def test_the_database_decides_whether_a_check_is_true(shell: Shell, accounts: Accounts) -> None:
    true = ["shop=SELECT other FROM account", "shop=SELECT '1';", "shop=SELECT 0.5, 0", "bank=SELECT true", "bank=SELECT count(*)"]
    false = ["shop=SELECT flag FROM account", "shop=SELECT '0'", "shop=SELECT JSON_EXTRACT('[false]', '$[0]')", "shop=SELECT NULL"]
    false += ["shop=SELECT 1 FROM account WHERE false", "bank=SELECT 'false'::text", "bank=SELECT B'0'", "bank=SELECT ARRAY[false]"]
    server, name = accounts.databases[0]
    await server.execute("ALTER TABLE account ADD flag BIT(1) DEFAULT 0, ADD other BIT(1) DEFAULT 1", database=name)

    codes = {check: (await shell.run(f"{transfer('3pc', 1)} --check {shlex.quote(check)}")).code for check in true + false}

    assert dict.fromkeys(true, Exit.OK) | dict.fromkeys(false, Exit.NO) == codes


@pytest.mark.parametrize("mode", MODES)
async def test_two_databases_commit_roll_back_and_recover_together(shell: Shell, accounts: Accounts, mode: str) -> None:
    refused, overdrawn = await shell.run(f"{transfer(mode, 10)} --vote-no bank"), await shell.run(transfer(mode, 500))
    assert (Exit.NO, Exit.NO, [100, 100]) == (refused.code, overdrawn.code, await accounts.values())
    assert refused.story("bank").startswith(REFUSALS[mode])
    assert ("did not return true" if mode == "3pc" else "violates check constraint") in overdrawn.events[-1]["detail"]

    committed = await shell.run(transfer(mode, 10))
    assert (Exit.OK, COMMITS[mode], [110, 90]) == (committed.code, committed.story("bank"), await accounts.values())
    assert ["100% :paid at 12:30:00" if mode == "tcc" else ""] * 2 == await accounts.values("note")

    crashed = await shell.run(f"{transfer(mode, 10)} --crash-at after-decision")
    assert ([110, 90] if mode in ("2pc", "3pc") else [120, 80]) == await accounts.values()
    assert (Exit.OK, [120, 80]) == ((await shell.recover(crashed)).code, await accounts.values())

    crashed = await shell.run(f"{transfer(mode, 10)} --crash-at before-decision")
    assert Exit.USAGE == (await shell.run(f"{transfer(mode, 11)} --recover {crashed.events[0]['gid']}")).code
    assert (Exit.NO, [120, 80]) == ((await shell.recover(crashed)).code, await accounts.values())


@pytest.fixture
def port(shell: Shell, tmp_path: Path) -> int:
    [port] = free_ports(1, tmp_path)
    shell.environment |= {name: f"http://app:{PASSWORD}@127.0.0.1:{port}/{name}" for name in "abc"}
    return port


@pytest.fixture
async def service(port: int) -> AsyncIterator[WebService]:
    service = WebService()
    async with service.listen(port):
        yield service


def calls(names: str) -> str:
    return " ".join(f"--service {name}=env:{name} --do {name}=[3]" for name in names)


async def test_a_service_is_retried_until_it_has_confirmed(shell: Shell, service: WebService) -> None:
    service.answers |= {"/a": [425, 307], "/a/confirm": [500]}

    ran = await shell.run(f"tcc {calls('a')}")

    assert (Exit.OK, "try yes, confirm failed, confirm done") == (ran.code, ran.story("a"))
    assert ["/a"] * 3 + ["/a/confirm"] * 2 == service.paths(ran.events[0]["gid"])[:5]
    assert all(("a", [3]) == (call.branch, call.arguments) for call in service.calls)


async def test_a_saga_compensates_services_and_databases_in_reverse_order(shell: Shell, service: WebService, accounts: Accounts) -> None:
    service.answers |= {"/c": [409], "/b/cancel": [425]}

    ran = await shell.run(f"saga {calls('a')} {transfer('saga', 10).removeprefix('saga')} {calls('bc')}")

    assert (Exit.NO, ["b", "bank", "shop", "a"]) == (ran.code, ran.column("compensate", "participant"))
    assert ["/a", "/b", "/c", "/b/cancel", "/a/cancel"] == list(dict.fromkeys(call.path for call in service.calls))
    assert [100, 100] == await accounts.values()


async def test_an_unfinished_commit_names_its_obstacle_and_can_be_recovered(shell: Shell, service: WebService) -> None:
    service.answers["/a/confirm"] = [500] * 1000
    crashed = await shell.run(f"tcc {calls('a')} --crash-at after-decision")

    stuck = await shell.type(f"{crashed.events[-1]['next']} --deadline 3")
    service.answers.clear()

    assert (Exit.UNCERTAIN, "committed", False) == (stuck.code, stuck.events[-1]["result"], stuck.events[-1]["finished"])
    assert "returned 500" in stuck.events[-1]["detail"]
    assert Exit.OK == (await shell.type(f"{stuck.events[-1]['next']} --deadline 30")).code


async def test_an_interrupted_run_cancels_its_work(shell: Shell, service: WebService) -> None:
    service.answers["/a"] = [425] * 1000
    running = asyncio.create_task(shell.run(f"tcc {calls('a')}"))
    await until(lambda: service.calls, "the service is called")

    shell.process.send_signal(signal.SIGINT)
    ran = await running

    assert (Exit.INTERRUPTED, "try stopped, cancel done") == (ran.code, ran.story("a"))
    assert Exit.NO == (await shell.recover(ran)).code


async def test_a_service_that_goes_down_with_its_work_in_progress_is_cancelled(shell: Shell, port: int) -> None:
    async def answer_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"[3]")
        server.close()
        writer.write(b"HTTP/1.0 425 Too Early\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(answer_once, "127.0.0.1", port) as server:
        ran = await shell.run(f"tcc {calls('a')} --deadline 5")

    assert Exit.UNCERTAIN == ran.code
    async with (service := WebService()).listen(port):
        assert Exit.NO == (await shell.type(f"{ran.events[-1]['next']} --deadline 60")).code
    assert {"/a/cancel"} == {call.path for call in service.calls}


async def test_an_unreachable_participant_rolls_the_transaction_back(shell: Shell, port: int) -> None:
    shell.missing = ()
    shell.environment["bank"] = f"postgresql://app:{PASSWORD}@127.0.0.1:{port}/bank"

    for options in [f"tcc {calls('a')}", *(f"{mode} --put a=1 --database bank=env:bank --do bank=x" for mode in ("2pc", "3pc"))]:
        ran = await shell.run(options)
        assert (Exit.NO, {}) == (ran.code, await shell.keys())
        assert str(port) in ran.events[-1]["detail"]


async def test_in_two_phase_commit_a_service_must_join(shell: Shell, port: int) -> None:
    coordinator = Coordinator(shell.client)
    orders = coordinator.keys("orders")

    async def order(request: web.Request) -> web.Response:
        await orders.put(request.path, await request.text(), lease=7 if request.path == "/c" else 0)
        return web.Response()

    async def answer(request: web.Request) -> web.StreamResponse:
        return web.Response() if request.path == "/b" else await coordinator.aiohttp(request, order)

    async with coordinator, listening(answer, port):
        for name, reason, code in ("b", "did not join", Exit.UNCERTAIN), ("c", "voted no", Exit.NO):
            ran = await shell.run(f"2pc {calls('a' + name)}")
            assert (code, "prepare yes, rollback done", {}) == (ran.code, ran.story("a"), await shell.keys("orders"))
            assert reason in ran.events[-1]["detail"]
        ran = await shell.run(f"2pc --put paid=yes {calls('a')}")

    assert (COMMITS["2pc"], {"paid": "yes"}, {"/a": "[3]"}) == (ran.story("a"), await shell.keys(), await shell.keys("orders"))
