"""Synchronous transactions across processes: shared with asyncio services, after a kill, after a fork, and at interpreter exit."""

import gc
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from queue import SimpleQueue

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from quorate import sync
from quorate.sync.bridge import forking
from quorate.sync.transactions import Coordinator
from tests.support.cluster.processes import running_cluster
from tests.support.forks import in_child
from tests.support.sync.bank import OPENING, Stop, Store, add, new_store
from tests.support.sync.programs import PYTHON
from tests.support.waiting import PATIENCE_S, wait_until

PROGRAM = Path(__file__).with_name("bank_program.py")
OTHER = {"sync": "asyncio", "asyncio": "sync"}


@pytest.fixture
def endpoints(tmp_path: Path) -> Iterator[str]:
    """The cluster is not shared, because it could order the next test's processes to finish a branch of a process that has ended."""
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster:
        yield cluster.endpoints


class Services:
    """The processes of bank_program.py, with their databases."""

    def __init__(self, endpoints: str, stores: list[Store], effects: Path, stack: ExitStack) -> None:
        self.stores, self.effects, self._endpoints, self._stack = stores, effects, endpoints, stack

    def start(self, api: str, role: str) -> subprocess.Popen[str]:
        command = [sys.executable, PROGRAM, api, role, self._endpoints, self.effects, *(store.url for store in self.stores)]
        process = self._stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1))
        self._stack.callback(process.kill)
        return process

    def state(self) -> tuple[list[list[int]], list[str]]:
        return [store.balances()[:2] for store in self.stores], sorted(self.effects.read_text().splitlines())


@pytest.fixture
def services(request: pytest.FixtureRequest, endpoints: str, tmp_path: Path) -> Iterator[Services]:
    (effects := tmp_path / "effects").touch()
    with ExitStack() as stack:
        yield Services(endpoints, [new_store(request, tmp_path, label) for label in request.param.split()], effects, stack)


@pytest.mark.exhaustive(keep=4)
@pytest.mark.parametrize("api", OTHER)
@pytest.mark.parametrize(
    ("services", "ending", "is_killed"),
    [
        ("postgresql mariadb sqlite", "commit", False),
        ("postgresql mariadb sqlite", "commit", True),
        ("mariadb postgresql mariadb", "commit", True),
        ("postgresql sqlite postgresql", "rollback", True),
        ("mariadb postgresql sqlite", "rollback", True),
    ],
    indirect=["services"],
)
def test_both_apis_share_a_transaction_and_finish_the_branches_of_the_other(
    services: Services, api: str, ending: str, is_killed: bool
) -> None:
    caller, called = services.start(api, "begin"), services.start(OTHER[api], "join")
    called.stdin.write(caller.stdout.readline())
    vote = called.stdout.readline()
    assert "branches=4" in vote
    if is_killed:
        called.kill()
        called.wait()
    caller.stdin.write(f"{vote}{ending}\n")

    if ending == "commit":
        expected = [[101, 100], [101, 101], [111, 111]], ["book 0", "book 1", "confirm 0", "confirm 1"]
    else:
        expected = [[100, 100]] * 3, ["book 0", "book 1", "cancel 0", "cancel 1"]
    wait_until(lambda: services.state() == expected and services.stores[0].is_unlocked(), "every branch is finished")
    caller.stdin.close()
    assert 0 == caller.wait(PATIENCE_S)


@pytest.mark.parametrize("services", ["postgresql mariadb sqlite"], indirect=True)
def test_a_process_that_only_finishes_branches_rolls_back_after_both_services_are_killed(services: Services) -> None:
    caller, called = services.start("asyncio", "begin"), services.start("asyncio", "join-and-write")
    called.stdin.write(caller.stdout.readline())
    assert "branches=5" in called.stdout.readline()
    for process in (called, caller):
        process.kill()
        process.wait()
    xa, at, _ = services.stores
    assert (False, [101, 100, 101]) == (xa.is_unlocked(), at.balances()[:3])

    services.start("sync", "finish")
    wait_until(lambda: xa.is_unlocked() and at.balances()[2] == 100, "the XA branch and the last AT branch are rolled back")
    assert 101 == at.balances()[0], "the first AT branch waits for the actions that came after it"
    services.start("sync", "idle")
    wait_until(lambda: services.state() == ([[100, 100]] * 3, ["book 0", "cancel 0"]), "the actions are compensated")


def connection_id(session: Session) -> int:
    queries = {"postgresql": "SELECT pg_backend_pid()", "mariadb": "SELECT connection_id()", "sqlite": f"SELECT {os.getpid()}"}
    return session.scalar(text(queries[session.connection().dialect.name]))


@pytest.mark.exhaustive(keep=5)
@pytest.mark.parametrize("store", ["postgresql-xa", "mariadb-xa", "postgresql+psycopg2-at", "mariadb-local", "sqlite-at"], indirect=True)
@pytest.mark.parametrize("given", ["url", "engine"])
def test_a_forked_child_has_its_own_connections_actions_and_relay(endpoints: str, store: Store, given: str) -> None:
    client, published, cancelled = sync.connect(endpoints), SimpleQueue(), []
    coordinator = Coordinator(client, service="shop")
    bank = coordinator.database("bank", store.url if given == "url" else create_engine(store.engine.url), mode=store.mode)
    outbox, keys = bank.outbox(lambda topic, message: published.put(message.body)), coordinator.keys()

    @coordinator.action
    def book() -> None: ...

    book.cancel(lambda: cancelled.append(os.getpid()))

    def work() -> list[int]:
        with coordinator.begin(), bank.session() as session, bank.reading_session() as reading:
            add(session, 1)
            ids = [connection_id(session), connection_id(reading)]
        with pytest.raises(Stop), coordinator.begin():
            keys.put("key", "value")
            book()
            raise Stop
        assert os.getpid() == cancelled[-1]
        with bank.engine.begin() as connection:
            outbox.send(connection, "orders", 1)
        assert coordinator._lifetime.coordinator._participants.services[0]._relay is not None
        wait_until(lambda: not outbox.status().waiting, "the message is published")
        return ids

    def work_and_close() -> list[int]:
        with coordinator:
            ids = work()
        gc.collect()
        return ids

    with client, coordinator:
        before, child, after = work(), in_child(work_and_close), work()

    assert [int, int] == [type(id) for id in child], child
    assert set(child).isdisjoint(before + after)
    assert (before[1], 103) == (after[1], store.balances()[0])


@pytest.mark.parametrize("store", ["postgresql-xa", "mariadb-xa", "mariadb-at", "postgresql-local"], indirect=True)
def test_a_child_that_is_forked_inside_a_transaction_can_neither_use_nor_end_it(endpoints: str, store: Store) -> None:
    coordinator = Coordinator(endpoints, service="shop")
    bank = coordinator.database("bank", store.url, mode=store.mode)

    def own_transaction() -> None:
        with coordinator.begin(), bank.session() as session:
            add(session, 5, 1)

    with coordinator, coordinator.begin() as tx, (block := bank.session()) as session:
        add(session, 1)
        for call in (lambda: add(session, 10), lambda: tx.send("orders", 1), lambda: tx.__exit__(None, None, None)):
            name, message = in_child(call)
            assert ("BadRequest", True) == (name, "belongs to the parent process" in message)
        assert "BadRequest" == in_child(lambda: block.__exit__(None, None, None))[0]
        assert in_child(bank.session().__enter__)[1].startswith("this operation must run inside a transaction")
        assert in_child(own_transaction) is None
        assert [100, 105, 100, 100] == store.balances()
        add(session, 1)

    assert [102, 105, 100, 100] == store.balances()


def test_a_fork_waits_until_the_loop_has_released_its_sqlite_locks(endpoints: str, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forking, "IDLE_WAIT_S", PATIENCE_S)
    monkeypatch.setattr(forking, "PAUSE_S_MAX", PATIENCE_S)
    coordinator, is_locked = Coordinator(endpoints, service="shop"), threading.Event()
    bank = coordinator.database("bank", store.url, mode="local")

    def deposit(until: Callable[[], object] = lambda: True) -> None:
        with coordinator.begin(timeout=200), bank.session() as session:
            add(session, 1)
            is_locked.set()
            wait_until(until, "the process forks")

    with coordinator, ThreadPoolExecutor() as pool:
        pool.submit(deposit, lambda: forking._forking)
        is_locked.wait()
        assert in_child(deposit) is None

    assert 102 == store.balances()[0]


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import sys, gevent
from sqlalchemy import create_engine, text
from quorate import BadRequest
from quorate.sync.transactions import Coordinator

coordinator = Coordinator(sys.argv[1], service="shop")
bank = coordinator.database("bank", create_engine(sys.argv[2]), mode="xa")
try:
    coordinator.database("shop", "sqlite:///shop.db", mode="local")
except BadRequest as error:
    print(error)

def deposit():
    with coordinator.begin(), bank.session() as session:
        session.execute(text("UPDATE account SET balance = balance + 1 WHERE id = 0"))
        gevent.idle()

gevent.joinall([gevent.spawn(deposit) for _ in range(8)], raise_error=True)
"""


@pytest.mark.parametrize("store", ["postgresql", "mariadb"], indirect=True)
def test_greenlets_have_transactions_of_their_own_and_sqlite_is_refused(endpoints: str, store: Store) -> None:
    command = [sys.executable, "-c", UNDER_GEVENT, endpoints, store.engine.url.render_as_string(hide_password=False)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)

    assert (0, "", 108) == (ended.returncode, ended.stderr, store.balances()[0])
    assert "database shop: SQLite cannot be used under gevent" in ended.stdout


PATCHED_IN_THE_WORKER = """
import os, sys
from quorate.sync.transactions import Coordinator

coordinator = Coordinator(sys.argv[1], service="shop")
coordinator.database("bank", sys.argv[2], mode="local")
if os.fork():
    raise SystemExit(os.waitstatus_to_exitcode(os.wait()[1]))
from gevent import monkey; monkey.patch_all(ssl=False)
coordinator.start()
"""


@pytest.mark.parametrize(
    ("store", "code", "explanation"),
    [
        ("sqlite", 1, "SQLite cannot be used under gevent"),
        ("postgresql", 0, "call gevent.monkey.patch_all() before psycopg is imported"),
        ("postgresql+psycopg2", 0, "psycogreen"),
    ],
    indirect=["store"],
)
def test_a_preloaded_driver_that_blocks_all_greenlets_is_reported(endpoints: str, store: Store, code: int, explanation: str) -> None:
    """This is what `gunicorn --preload -k gevent` does."""
    command = [sys.executable, "-c", PATCHED_IN_THE_WORKER, endpoints, store.url]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)

    assert (code, True) == (ended.returncode, explanation in ended.stderr), ended.stderr


PREAMBLE = """
import sys, threading
from sqlalchemy import text
from quorate.sync.transactions import Coordinator

coordinator = Coordinator(sys.argv[1], service="shop")
bank = coordinator.database("bank", sys.argv[2], mode=sys.argv[3])
reached, never = threading.Event(), threading.Event()

def block(*_):
    reached.set()
    never.wait()

def send(outbox):
    with bank.engine.begin() as connection:
        outbox.send(connection, "orders", 1)

def hold():
    with coordinator.begin(timeout=200), bank.session() as session:
        session.execute(text("UPDATE account SET balance = 0"))
        block()
"""
ENDINGS = {
    "a message was just sent": "send(bank.outbox())",
    "a publisher is blocked": "send(bank.outbox(block)); reached.wait()",
    "a daemon thread holds a transaction": "threading.Thread(target=hold, daemon=True).start(); reached.wait()",
}


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize("store", ["sqlite-at", "postgresql-xa", "mariadb-local"], indirect=True)
@pytest.mark.parametrize("ending", ENDINGS)
def test_the_interpreter_exits_quietly_without_a_call_of_close(endpoints: str, store: Store, ending: str) -> None:
    command = [*PYTHON, "-c", PREAMBLE + ENDINGS[ending], endpoints, store.url, store.mode]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)

    assert (0, "", OPENING) == (ended.returncode, ended.stderr, store.balances())
