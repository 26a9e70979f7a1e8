"""The SQL backend when requests are lost, delayed or concurrent, and what it costs."""

import asyncio
import re
import subprocess
import sys
from contextlib import asynccontextmanager, suppress

import pytest
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import create_async_engine

from quorate import Busy, Lock, LockRequest, Semaphore, SqlBackend, Unavailable, Uncertain
from quorate.primitives.backends.sql import dispatcher, lane, wait_queue
from quorate.primitives.backends.sql.link import DATABASES
from quorate.primitives.backends.sql.tables import counter_of, key_of
from tests.contracts.backends import LONG_S, lock, name, start_waiter
from tests.support.ports import reserved_port
from tests.support.primitives.costs import Cost, assert_constant_cost
from tests.support.primitives.sql_backends import on
from tests.support.relay import Lost, readable
from tests.support.waiting import PATIENCE_S, until

__all__ = ["name"]

SERVERS = "-"


async def connected(world):
    """Returns a backend that has prepared its statements and has nothing left to send."""
    backend = await world.backend()
    await (await backend.acquire(lock(f"first use of {id(backend)}"))).release()
    await backend.contenders("lock", "anything")
    return backend


def cost_of(world):
    relays = [relay for each in world.relays.values() for relay in each]
    return Cost(sum(each.request_count for each in relays), sum(each.byte_count for each in relays))


@asynccontextmanager
async def database_of(backend):
    """A connection on which a test sends requests as if they had been delayed in the network."""
    driver = backend._source.engine.dialect.driver
    database = DATABASES[driver](driver, backend._source.open)
    await database.connect()
    yield database
    await database.close()


@on("postgresql-psycopg", "mariadb-asyncmy", only=SERVERS)
@pytest.mark.parametrize("timeout", [None, 0])
async def test_an_uncontended_acquisition_and_release_take_two_round_trips(new_sql_world, timeout):
    backend = await connected(new_sql_world)
    counts = []
    for primitive in Lock("a", on=backend, timeout=timeout), Semaphore("a", permits=3, on=backend, timeout=timeout):
        began = cost_of(new_sql_world)
        async with primitive:
            pass
        counts.append((cost_of(new_sql_world) - began).requests)

    assert [2, 3] == counts  # A semaphore also reads the permits of its oldest holder.


@on("postgresql-psycopg", only=SERVERS)
@pytest.mark.parametrize("lost", Lost)
@pytest.mark.parametrize("timeout", [None, 0])
async def test_a_lost_request_or_response_is_retried_without_a_second_row(sql_world, name, lost, timeout):
    backend, queue = await connected(sql_world), key_of("lock", name)
    [relay] = sql_world.relays[backend]
    relay.lose(lost, queue)
    hold = await backend.acquire(lock(name, timeout=timeout))
    assert relay.has_lost
    assert [hold.token] == [each.token for each in await backend.contenders("lock", name)]

    relay.lose(lost, hold.entry.id)
    await hold.proclaim("renewed")
    assert relay.has_lost

    waiting = await start_waiter(await sql_world.backend(), lock(name))
    relay.lose(lost, hold.entry.id)
    await hold.release()
    assert relay.has_lost and not hold.lost.is_set()
    await (await asyncio.wait_for(waiting, PATIENCE_S)).release()


@on("postgresql-psycopg", only=SERVERS)
async def test_a_silent_connection_is_replaced_and_its_delayed_request_blocks_nobody(sql_world, name, monkeypatch):
    for module in dispatcher, lane:
        monkeypatch.setattr(module, "ATTEMPT_S_MIN", 0.2)
    backend = await connected(sql_world)
    with sql_world.relays[backend][0].stalled():
        hold = await backend.acquire(lock(name))
        await hold.release()

    async with database_of(backend) as database:
        await database.join([hold.entry.request()])
    await (await backend.acquire(lock(name, timeout=0))).release()


@on(only=SERVERS)
async def test_a_server_that_stays_silent_is_unavailable(sql_world, name, monkeypatch, caplog):
    backend = await connected(sql_world)
    hold = await backend.acquire(lock(name))
    monkeypatch.setattr(dispatcher, "RESPONSE_S", 0.2)
    monkeypatch.setattr(dispatcher, "RELEASE_S", 0.2)
    with sql_world.cut_off(backend):
        await hold.release()
        assert "cannot release a lock yet" in caplog.text
        for call in backend.acquire(lock(name)), backend.contenders("lock", name):
            with pytest.raises(Unavailable, match="did not respond"):
                await call

    monkeypatch.undo()
    await (await asyncio.wait_for((await sql_world.backend()).acquire(lock(name)), PATIENCE_S)).release()


@on("postgresql-psycopg", only=SERVERS)
async def test_the_record_of_a_job_is_written_after_a_restart_that_its_lock_survives(sql_world, name):
    backend = await connected(sql_world)
    hold, records, [relay] = await backend.acquire(lock(name)), backend._job_records(), sql_world.relays[backend]
    port, count = relay.target, len(relay.connections)
    relay.target = reserved_port()
    relay.lose(Lost.REQUEST, "quorate_runs")
    writing = asyncio.create_task(records.write(name, "succeeded", hold))
    await until(lambda: writing.done() or len(relay.connections) > count + 4, "several attempts to connect")
    relay.target = port

    assert await writing
    assert {name: "succeeded"} == await records.read(name)
    await hold.release()


@on("postgresql-psycopg", only=SERVERS)
async def test_the_record_of_a_job_is_uncertain_after_an_outage_that_outlasts_its_lock(sql_world, name, monkeypatch):
    backend = await connected(sql_world)
    hold, [relay] = await backend.acquire(lock(name)), sql_world.relays[backend]
    port, relay.target = relay.target, reserved_port()
    relay.lose(Lost.REQUEST, "quorate_runs")

    with monkeypatch.context() as patch, pytest.raises(Uncertain, match="did not confirm the record"):
        patch.setattr(type(hold), "_left_ms", 100)
        await backend._job_records().write(name, "succeeded", hold)
    relay.target = port
    await hold.release()


@on("sqlite")
async def test_a_delayed_record_does_not_overwrite_a_later_one(sql_world, name):
    backend = await sql_world.backend()
    hold, records = await backend.acquire(lock(name)), backend._job_records()
    for state in "started", "succeeded":
        assert await records.write(name, state, hold)
    async with database_of(backend) as database:
        await database.write_record(name, "started", hold.entry.id, hold.token, 1)

    assert {name: "succeeded"} == await records.read(name)
    await hold.release()


@on("postgresql-asyncpg", only="^postgresql")
async def test_contenders_whose_snapshots_show_a_free_lock_do_not_both_acquire_it(new_sql_world):
    backends = [await connected(new_sql_world) for _ in range(2)]
    await (await backends[0].acquire(lock("a"))).release()

    async def are_blocked():
        return [(2,)] == await new_sql_world.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )

    async with create_async_engine(new_sql_world.url, poolclass=NullPool).connect() as blocker:
        await blocker.exec_driver_sql(f"SELECT 1 FROM quorate_lock_tokens WHERE counter = {counter_of(key_of('lock', 'a'))} FOR UPDATE")
        attempts = asyncio.gather(*(backend.acquire(lock("a", timeout=0)) for backend in backends), return_exceptions=True)
        await until(are_blocked)

    [hold] = [each for each in await attempts if not isinstance(each, Busy)]
    await hold.release()


@on("postgresql-psycopg", "postgresql-asyncpg", only="^postgresql")
async def test_a_waiter_on_postgresql_is_notified_also_after_its_connection_was_lost(sql_world, name, monkeypatch):
    monkeypatch.setattr(wait_queue.WaitQueue, "delay_ms", lambda *_, **__: int(LONG_S * 1000))
    backend, other = await sql_world.backend(), await sql_world.backend()
    for loses_connection in False, True:
        hold = await backend.acquire(lock(name))
        waiting = await start_waiter(other, lock(name))
        if loses_connection:
            sql_world.relays[other][0].lose(Lost.REQUEST, "SELECT id, name")
        for _ in range(2):  # The waiter's own requests have been answered by then.
            await other.contenders("lock", name)
        await hold.release()
        await (await asyncio.wait_for(waiting, PATIENCE_S)).release()


@on(only=SERVERS)
async def test_a_row_that_an_operator_has_locked_does_not_stop_the_renewals_of_other_locks(new_sql_world):
    backend = await connected(new_sql_world)
    blocked, *others = await asyncio.gather(*(backend.acquire(lock(str(number))) for number in range(10)))
    engine = create_async_engine(new_sql_world.url, poolclass=NullPool, connect_args=new_sql_world.connect_args)
    async with engine.connect() as operator:
        await operator.exec_driver_sql(f"DELETE FROM quorate_locks WHERE id = '{blocked.entry.id}'")
        first_deadline_ms = blocked.entry.valid_until_ms
        for hold in blocked, *others:
            hold.entry.renew_at_ms = 0
        blocked._dispatcher._request_renewals()
        await until(lambda: all(hold.entry.valid_until_ms > first_deadline_ms for hold in others))

    await asyncio.gather(*(hold.release() for hold in (blocked, *others)))


@on(only="^pgbouncer")
async def test_abandoned_statements_do_not_pile_up_while_the_table_is_locked(new_sql_world, monkeypatch):
    for module in dispatcher, lane:
        monkeypatch.setattr(module, "ATTEMPT_S_MIN", 0.2)
    backend, seen = await connected(new_sql_world), set()

    async def has_replaced_its_statement():
        waiting = await new_sql_world.execute(
            "SELECT pid, query_start FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        )
        seen.update(waiting)
        return len(seen) >= 2 and len(waiting) == 1

    engine = create_async_engine(new_sql_world.url, poolclass=NullPool, connect_args=new_sql_world.connect_args)
    async with engine.connect() as operator:
        await operator.exec_driver_sql("LOCK TABLE quorate_locks")
        acquiring = asyncio.create_task(backend.acquire(lock("a")))
        await until(has_replaced_its_statement)

    await (await acquiring).release()


@on(only="^postgresql")
async def test_no_statement_scans_the_table_although_it_was_analyzed_while_empty(new_sql_world):
    async def rows_read():
        await backend.close()  # A server process reports its statistics at the latest when it exits.

        async def has_exited():
            return [(1,)] == await new_sql_world.execute("SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()")

        await until(has_exited)
        [(count,)] = await new_sql_world.execute("SELECT sum(idx_tup_read) FROM pg_stat_user_indexes")
        return count + (await new_sql_world.execute("SELECT sum(seq_tup_read) FROM pg_stat_user_tables"))[0][0]

    backend = await connected(new_sql_world)
    await new_sql_world.execute(
        "ALTER TABLE quorate_locks SET (autovacuum_enabled = off)",
        "VACUUM ANALYZE quorate_locks",
        "INSERT INTO quorate_locks SELECT n, n, n, 1, 9e15, '', '' FROM generate_series(1, 10000) AS n",
    )
    backend._dispatchers.get()._sweep_at_ms = 2**62
    before = await rows_read()
    for _ in range(10):
        hold = await backend.acquire(lock("a"))
        waiting = await start_waiter(backend, lock("a"))
        await hold.proclaim("renewed")
        await hold.release()
        await (await waiting).release()

    assert 0 < await rows_read() - before < 10_000


@on(only="^pgbouncer")
async def test_nothing_is_left_in_the_sessions_of_a_pooler(new_sql_world):
    backend, other = await new_sql_world.backend(), await new_sql_world.backend()
    hold = await backend.acquire(lock("a"))
    waiting = await start_waiter(other, lock("a"))
    await hold.release()
    hold = await waiting
    state = (
        "SELECT channel FROM pg_listening_channels() AS channel UNION SELECT name FROM pg_prepared_statements "
        "UNION SELECT name FROM pg_settings WHERE source = 'session' AND name NOT IN ('application_name', 'client_encoding')"
    )

    assert [[]] * 8 == [await new_sql_world.execute(state) for _ in range(8)]  # The pooler takes its sessions in turn.
    await hold.release()


@on(only=SERVERS)
async def test_backends_that_are_created_for_each_request_share_a_connection(sql_world, name):
    first = await sql_world.backend()
    [relay] = sql_world.relays[first]
    hold = await first.acquire(lock(name))
    count = len(relay.connections)
    for _ in range(5):
        async with SqlBackend(readable(sql_world.url).set(port=relay.port)) as backend, Lock(f"{name}/2", on=backend):
            pass
    await hold.proclaim("renewed")
    await hold.release()
    await first.close()

    assert count == len(relay.connections)
    await until(lambda: all(each.done() for each in relay.connections), "the connection is closed")


@on("sqlite")
async def test_a_renewal_is_sent_before_the_requests_of_waiters(sql_world, name, monkeypatch):
    backend, sent = await sql_world.backend(), []
    hold = await backend.acquire(lock(name))
    async with database_of(backend) as database:
        kind = type(database)

    def recording(method):
        async def record(self, batch):
            sent.append(method.__name__)
            if len(sent) == 1:
                hold.entry.renew_at_ms = 0
                hold._dispatcher._request_renewals()
            return await method(self, batch)

        return record

    for method in kind.join, kind.renew, kind.heads:
        monkeypatch.setattr(kind, method.__name__, recording(method))
    waiters = [asyncio.create_task(backend.acquire(lock(name))) for _ in range(250)]
    await until(lambda: sent.count("join") >= 2)

    assert ["join", "renew"] == sent[:2]
    for waiter in waiters:
        waiter.cancel()
    await asyncio.wait(waiters)
    await hold.release()


@on()
@pytest.mark.parametrize("permits", [1, 3])
async def test_a_crowd_that_tries_waits_and_gives_up_never_exceeds_the_permits(sql_world, name, permits):
    inside, tokens = set(), []

    async def work(backend, timeout):
        for _ in range(25):
            with suppress(Busy):
                hold = await backend.acquire(LockRequest("semaphore", name, LONG_S, timeout, permits=permits))
                inside.add(hold)
                tokens.append(hold.token)
                await asyncio.sleep(0.001)
                assert len(inside) <= permits
                inside.remove(hold)
                await hold.release()

    backends = [await sql_world.backend() for _ in range(6)]
    await asyncio.gather(*(work(backend, timeout) for backend in backends for timeout in (None, 0, 0.005)))

    assert len(set(tokens)) == len(tokens) >= 6 * 25
    assert permits > 1 or sorted(tokens) == tokens


async def take_turns(world, name, count, backend_count):
    """Lets `count` waiters queue and then acquire a lock, and returns their tokens in the order of acquisition."""
    backends, tokens = [await connected(world) for _ in range(backend_count)], []

    async def take_turn(backend):
        async with Lock(name, on=backend, ttl=LONG_S) as grant:
            tokens.append(grant.token)

    async def have_joined():
        return (await world.execute(f"SELECT COUNT(*) FROM quorate_locks WHERE queue = '{key_of('lock', name)}'"))[0][0] > count

    async with Lock(name, on=backends[0], ttl=LONG_S):
        waiters = asyncio.gather(*(take_turn(backends[number % backend_count]) for number in range(count)))
        await until(have_joined)
    await waiters
    return tokens


@on()
async def test_a_thousand_waiters_acquire_a_lock_in_order(sql_world, name):
    tokens = await take_turns(sql_world, name, 1_000, 10)

    assert 1_000 == len(tokens) and sorted(set(tokens)) == tokens


@on(only=SERVERS)
async def test_the_cost_of_a_handover_does_not_grow_with_the_waiters(sql_world, name, monkeypatch):
    # Polls on a timer would measure the speed of this machine.
    monkeypatch.setattr(wait_queue.WaitQueue, "delay_ms", lambda *_, **__: int(LONG_S * 1000))

    async def measure(count):
        began = cost_of(sql_world)
        await take_turns(sql_world, f"{name}/{count}", count, 1)
        return (cost_of(sql_world) - began).per(count)

    await assert_constant_cost(measure)


@on()
async def test_a_thousand_locks_of_one_process_are_renewed_in_a_few_requests(new_sql_world, monkeypatch):
    backend, sizes = await connected(new_sql_world), []
    async with database_of(backend) as database:
        renew = type(database).renew
    monkeypatch.setattr(type(database), "renew", lambda self, batch: sizes.append(len(batch)) or renew(self, batch))
    holds = await asyncio.gather(*(backend.acquire(lock(f"invoice/{number}", ttl=10)) for number in range(1_000)))
    first_deadline_ms = max(hold.entry.valid_until_ms for hold in holds)
    await until(lambda: all(hold.entry.valid_until_ms > first_deadline_ms for hold in holds))

    assert all(hold.is_valid for hold in holds) and 1_000 == await new_sql_world.row_count()
    assert sum(sizes) / len(sizes) > 50
    await asyncio.gather(*(hold.release() for hold in holds))
    assert 0 == await new_sql_world.row_count()


EXITING = """
import asyncio, sys
from quorate import Lock, SqlBackend

backend, entered = SqlBackend(sys.argv[1]), asyncio.Event()

async def hold():
    async with Lock("outer", on=backend, ttl=300):
        try:
            async with Lock("inner", on=backend, ttl=300):
                entered.set()
                await asyncio.Event().wait()
        finally:
            await backend.contenders("lock", "outer")

async def main():
    tasks = [asyncio.create_task(hold()) for _ in range(2)]
    await entered.wait()

asyncio.run(main())
"""


@on()
async def test_asyncio_run_releases_the_locks_of_the_tasks_that_it_cancels_and_leaves_nothing_pending(new_sql_world):
    url = new_sql_world.url.render_as_string(hide_password=False)
    ended = await asyncio.to_thread(subprocess.run, [sys.executable, "-X", "dev", "-c", EXITING, url], capture_output=True, text=True)

    # aiosqlite drops the new, unused sqlite3 connection of a cancelled `connect`. It has its own warning for one that Quorate has received.
    faults = "pending|never|unclosed(?! database in <sqlite3)|deleted before being closed|Traceback"
    reported = re.sub(r"(?m)^Executing <.* took [\d.]+ seconds$", "", ended.stderr)  # asyncio's report of a slow callback shows its task.
    assert 0 == ended.returncode and not re.search(faults, reported), ended.stderr
    assert [] == await new_sql_world.execute("SELECT name FROM quorate_locks WHERE token > 0")
