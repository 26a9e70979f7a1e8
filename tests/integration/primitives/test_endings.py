"""Every primitive that runs or guards an application's code, in both APIs, with every way in which that code can end.

Each cell checks that the application's own exception arrives, and that another client makes progress afterwards. The cells run
on the in-memory backend, and those of locks, semaphores, elections and periodic jobs also on the SQL backend.
"""

import asyncio
import gc
import inspect
import signal
import sys
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from inspect import isawaitable
from uuid import uuid4

import gevent
import pytest
import sqlalchemy

import quorate
import quorate.sync
from quorate.backoff import Backoff
from quorate.sql_engines import make_sync_engine
from tests.support.databases import mariadb, mysql, mysql8, postgresql
from tests.support.pgbouncer import pgbouncer
from tests.support.primitives.sql_backends import sampled, sql_server, sql_url
from tests.support.waiting import PATIENCE_S, until, wait_until

__all__ = ["mariadb", "mysql", "mysql8", "pgbouncer", "postgresql", "sql_server", "sql_url"]


@dataclass(frozen=True)
class Immutable(Exception):
    code: int = 7


def throw(error):
    raise error


async def cancel():
    asyncio.current_task().cancel()
    await asyncio.Event().wait()


async def swallow_cancellation():
    with suppress(asyncio.CancelledError):
        await cancel()


FAILURES = {
    "exception": lambda: throw(ValueError()),
    "immutable exception": lambda: throw(Immutable()),
    "exit": lambda: sys.exit(3),
    "gevent timeout": lambda: throw(gevent.Timeout()),
    "stray cancellation": lambda: throw(asyncio.CancelledError()),
}
STOPS = {"cancellation": cancel, "Ctrl-C": lambda: throw(KeyboardInterrupt()), "signal": lambda: signal.raise_signal(signal.SIGUSR2)}
STOPS["signal with a custom exception"] = lambda: signal.raise_signal(signal.SIGUSR1)
SUCCESSES = {"return": lambda: None, "swallowed cancellation": swallow_cancellation}
ENDINGS = FAILURES | STOPS | SUCCESSES
APIS = {"asyncio": quorate, "sync": quorate.sync}


def crossed(endings):
    """Crosses the endings with both APIs. A thread cannot be cancelled."""
    pairs = [(api, name) for api in APIS for name in endings if api == "asyncio" or not inspect.iscoroutinefunction(ENDINGS[name])]
    return pytest.mark.parametrize(("api", "ending"), pairs)


async def done(value):
    return await value if isawaitable(value) else value


class World:
    """Runs the same test in either API. The synchronous API has no event loop in its thread, so its coroutines never suspend."""

    def __init__(self, api):
        self.q, self.is_sync = APIS[api], api == "sync"
        self.on = self.q.InMemoryBackend()
        self.new_job = lambda: self.q.OncePerPeriod(
            "x", period="1d", timezone="UTC", on=self.q.InMemoryBackend(clock=quorate.ManualClock())
        )
        self.raised = None

    def run(self, test):
        if not self.is_sync:
            asyncio.run(test())
            return
        with pytest.raises(StopIteration):
            test().send(None)

    def function(self, work):
        """Returns an application's function of this API, and records what it raises."""

        def record(kind, error, trace):
            self.raised = error

        def plain(*_):
            with ExitStack() as stack:
                stack.push(record)
                work()

        async def coroutine(*_):
            with ExitStack() as stack:
                stack.push(record)
                await done(work())

        return plain if self.is_sync else coroutine

    async def inside(self, block, function):
        if self.is_sync:
            with block:
                await done(function())
        else:
            async with block:
                await done(function())

    async def until(self, condition):
        return wait_until(condition) if self.is_sync else await until(condition)

    async def expect_own_exception(self, call):
        arrived = None
        try:
            await done(call())
        except BaseException as error:
            arrived = error
        assert self.raised is arrived

    async def job(self):
        queue = self.q.Queue("x", on=self.on, max_attempts=1)
        await done(queue.put("job"))
        return await done(queue.get())

    async def acquire(self, lock):
        await done((await done(lock("x", on=self.on, timeout=PATIENCE_S).acquire())).release())

    async def lead(self):
        terms = []
        await self.inside(self.candidacy(lambda: terms.append(1)), lambda: self.until(lambda: terms))

    def candidacy(self, work, **options):
        return self.q.Election("x", on=self.on).leading(self.function(work), **options)

    def registration(self, **options):
        return self.q.Registration("x", address="a:1", on=self.on, **options)

    async def until_result(self, method, accepts):
        async def condition():
            return accepts(await method())

        await self.until((lambda: accepts(method())) if self.is_sync else condition)


def lock_is_free(w, _):
    return w.acquire(w.q.Lock)


def can_be_entered(w, block):
    return w.inside(block, lambda: None)


# Each row creates a block, and waits for the progress that the block would prevent if it were still open.
SHARED = {
    "Lock": (lambda w: w.q.Lock("x", on=w.on), lock_is_free),
    "Lock with on_loss=event": (lambda w: w.q.Lock("x", on=w.on, on_loss="event"), lock_is_free),
    "Lock.all": (lambda w: w.q.Lock.all("x", "y", on=w.on), lock_is_free),
    "read lock": (lambda w: w.q.ReadWriteLock("x", on=w.on).read(), lock_is_free),
    "Semaphore": (lambda w: w.q.Semaphore("x", permits=1, on=w.on), lambda w, _: w.acquire(partial(w.q.Semaphore, permits=1))),
    "Barrier": (lambda w: w.q.Barrier("x", parties=1, on=w.on, timeout=PATIENCE_S), can_be_entered),
    "Job": (World.job, lambda w, _: w.until_result(w.q.Queue("x", on=w.on).stats, lambda stats: not stats.running)),
    "Candidacy": (lambda w: w.q.Election("x", on=w.on).leading(id if w.is_sync else done), lambda w, _: w.lead()),
    "Registration": (World.registration, lambda w, _: w.until_result(w.q.ServiceClient("x", on=w.on).instances, lambda found: not found)),
}
LOCAL = {
    "Bulkhead": lambda w: quorate.Bulkhead(concurrency=1, queue=0),
    "ConcurrencyLimiter": lambda w: quorate.ConcurrencyLimiter("x", initial=1, minimum=1, maximum=1).request(),
    "CircuitBreaker": lambda w: quorate.CircuitBreaker(),
    "Balancer": lambda w: quorate.Balancer(["a"]).pick(),
}
BLOCKS = SHARED | {name: (make, can_be_entered) for name, make in LOCAL.items()}
DECORATORS = {
    "Lock": lambda w: w.q.Lock("x", on=w.on, timeout=PATIENCE_S),
    "retry": lambda w: quorate.retry(backoff=0),
    "Guard": lambda w: quorate.Guard("x", timeout=None if w.is_sync else PATIENCE_S, rate="100/s", concurrency=1),
    "ServiceClient": lambda w: partial(partial, w.q.ServiceClient("x", on=["a:1"], concurrency=1).call),
}


@pytest.fixture
def w(api):
    earlier = signal.signal(signal.SIGUSR2, lambda *_: sys.exit(0))
    other = signal.signal(signal.SIGUSR1, lambda *_: throw(BaseException()))
    yield World(api)
    signal.signal(signal.SIGUSR1, other)
    signal.signal(signal.SIGUSR2, earlier)


@crossed(ENDINGS)
@pytest.mark.parametrize("primitive", BLOCKS)
def test_a_block_passes_the_exception_on_and_holds_nothing(w, ending, primitive):
    make, progress = BLOCKS[primitive]

    @w.run
    async def _():
        block = await done(make(w))
        await w.expect_own_exception(lambda: w.inside(block, w.function(ENDINGS[ending])))
        await progress(w, block)


@crossed(ENDINGS)
@pytest.mark.parametrize("primitive", DECORATORS)
def test_a_decorator_passes_the_exception_on_and_admits_the_next_call(w, ending, primitive):
    @w.run
    async def _():
        decorate = DECORATORS[primitive](w)
        for name in ending, "return":
            await w.expect_own_exception(decorate(w.function(ENDINGS[name])))


@crossed(ENDINGS)
def test_a_job_uses_up_an_attempt_unless_it_was_stopped_on_request(w, ending):
    @w.run
    async def _():
        if not w.is_sync:
            await swallow_cancellation()  # An earlier cancellation of the worker excuses nothing.
        job, queue = await w.job(), w.q.Queue("x", on=w.on)
        await w.expect_own_exception(lambda: w.inside(job, w.function(ENDINGS[ending])))
        await w.until_result(queue.stats, lambda stats: not stats.running)
        stats = await done(queue.stats())
        assert (ending in STOPS, ending in FAILURES) == (stats.waiting, stats.dead)


@crossed(ENDINGS)
def test_a_periodic_job_runs_again_unless_it_has_succeeded(w, ending):
    @w.run
    async def _():
        once = w.new_job()
        await w.expect_own_exception(once(w.function(ENDINGS[ending])))
        assert ("succeeded" if ending in SUCCESSES else "failed") == (await done(once.last_run())).state
        again = await done(once(w.function(ENDINGS["return"]))())
        assert ("done" if ending in SUCCESSES else None) == getattr(again, "reason", None)


@crossed(name for name in ENDINGS if "signal" not in name)
@pytest.mark.parametrize("failures", [Exception, ConnectionError])
def test_only_a_failure_counts_against_the_callee(w, ending, failures):
    @w.run
    async def _():
        balancer = quorate.Balancer(["a", "b"], eject_after=1, failures=failures)
        await w.expect_own_exception(lambda: w.inside(balancer.pick(), w.function(ENDINGS[ending])))
        assert (ending in FAILURES and failures is Exception) == ("1 of 2" in repr(balancer))


def failing_once(ending, calls):
    return lambda: calls.append(1) or (ENDINGS[ending]() if len(calls) == 1 else None)


@crossed(FAILURES)
def test_a_failed_leader_function_is_logged_and_called_again(w, ending, caplog, monkeypatch):
    monkeypatch.setattr("quorate.primitives.coordination.election.FAILURE_BACKOFF_S", Backoff(0.001, 0.001))
    calls = []

    async def test():
        await w.inside(w.candidacy(failing_once(ending, calls)), lambda: w.until(lambda: len(calls) == 2))
        await w.lead()

    if ending == "exit" and not w.is_sync:  # It ends the event loop, as it does from any task.
        with pytest.raises(SystemExit):
            w.run(test)
    else:
        w.run(test)
    assert 1 == caplog.text.count("the leader function failed")


async def test_a_swallowed_cancellation_does_not_excuse_a_stray_one_in_a_leader_function(caplog):
    async def lead(term):
        await swallow_cancellation()
        raise asyncio.CancelledError

    async with quorate.Election("x", on=quorate.InMemoryBackend()).leading(lead):
        await until(lambda: "campaigning again" in caplog.text)


async def test_a_swallowed_cancellation_does_not_excuse_a_stray_one_in_a_health_check():
    tasks = []

    async def check():
        tasks.append(asyncio.current_task())
        if len(tasks) == 1:
            await swallow_cancellation()
            raise asyncio.CancelledError

    async with World("asyncio").registration(check=check, check_every=0.001) as registration:
        await until(lambda: registration.is_healthy or (tasks and tasks[0].done()))
        assert registration.is_healthy


@crossed(FAILURES)
def test_with_on_error_raise_a_failed_leader_function_resigns_at_once_and_fails_the_block(w, ending, caplog):
    resigned = []

    async def body():
        if not w.is_sync:
            await until(lambda: False, "the block is cancelled")
        wait_until(lambda: "the leader function failed" in caplog.text)
        wait_until(lambda: next(w.q.Election("x", on=w.on).observe()) is None)
        resigned.append(True)

    with pytest.raises(BaseException) as raised:
        w.run(lambda: w.inside(w.candidacy(ENDINGS[ending], on_error="raise"), body))
    assert w.is_sync == bool(resigned)
    assert w.raised is (raised.value.__cause__ if raised.type is RuntimeError else raised.value)


@crossed(FAILURES)
def test_health_checks_continue_after_a_failure(w, ending):
    @w.run
    async def _():
        registration = w.registration(check=w.function(failing_once(ending, calls := [])), check_every=0.001)
        await w.inside(registration, lambda: w.until(lambda: registration.is_healthy))
        assert len(calls) > 1


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("primitive", ["Job", "Candidacy", "Registration", "ConcurrencyLimiter"])
def test_a_second_entry_is_refused_without_disturbing_the_first(w, primitive):
    make, progress = BLOCKS[primitive]

    async def enter_again(block):
        with pytest.raises(quorate.QuorateError, match="already"):
            await can_be_entered(w, block)

    @w.run
    async def _():
        block = await done(make(w))
        await w.inside(block, partial(enter_again, block))
        await progress(w, block)


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("primitive", SHARED)
def test_a_generator_that_is_abandoned_in_a_reference_cycle_is_closed(w, primitive, monkeypatch, request):
    monkeypatch.setattr("quorate.primitives.streams.CHECK_BACKOFF_S", Backoff(0.01, 0.01))
    monkeypatch.setattr("quorate.primitives.streams._collect_at_ns", 0)
    monkeypatch.setattr("quorate.primitives.streams.COLLECTION_SHARE_MAX", 0.5)  # The first collection may come too early.
    request.addfinalizer(partial(gc.set_threshold, *gc.get_threshold()))
    gc.set_threshold(0)
    make, progress = BLOCKS[primitive]
    closed = []

    @contextmanager
    def wrapped(block):
        with block:
            yield

    def plain(block):
        with ExitStack() as stack, wrapped(block) if primitive == "read lock" else block:
            stack.callback(closed.append, True)
            yield

    async def asynchronous(block):
        with ExitStack() as stack:
            async with block:
                stack.callback(closed.append, True)
                yield

    @w.run
    async def _():
        block = await done(make(w))
        cycle = [plain(block) if w.is_sync else asynchronous(block)]
        cycle.append(cycle)
        await done(next(cycle[0]) if w.is_sync else anext(cycle[0]))
        del cycle
        await w.until(lambda: closed)
        await progress(w, block)


ON_SQL = ["Lock", "Lock with on_loss=event", "Lock.all", "Semaphore", "Candidacy"]


@pytest.mark.full
@pytest.mark.parametrize(
    "sql_server", sampled("postgresql-asyncpg", "pgbouncer-psycopg", "mariadb-asyncmy", "mysql-asyncmy", "sqlite"), indirect=True
)
class TestSql:
    """Each cell also checks that it has left no row, because a lock that merely expires would let the next client make progress too."""

    @pytest.fixture
    def w(self, w, sql_url):
        w.on = w.q.SqlBackend(sql_url)
        w.new_job = lambda: w.q.OncePerPeriod(f"x{uuid4().hex}", period="5000w", timezone="UTC", on=w.on)
        engine = make_sync_engine(sql_url)

        def rows():
            with engine.connect() as connection:
                if not sqlalchemy.inspect(connection).has_table("quorate_locks"):
                    return set()
                return set(connection.exec_driver_sql("SELECT name, token FROM quorate_locks WHERE token > 0"))

        earlier = rows()
        yield w
        if w.is_sync:
            w.on.close()
        left = rows() - earlier
        engine.dispose()
        assert set() == left

    @crossed(ENDINGS)
    @pytest.mark.parametrize("primitive", ON_SQL)
    def test_a_block(self, w, ending, primitive):
        test_a_block_passes_the_exception_on_and_holds_nothing(w, ending, primitive)

    @crossed(ENDINGS)
    def test_a_decorator(self, w, ending):
        test_a_decorator_passes_the_exception_on_and_admits_the_next_call(w, ending, "Lock")

    @crossed(ENDINGS)
    def test_a_periodic_job(self, w, ending):
        test_a_periodic_job_runs_again_unless_it_has_succeeded(w, ending)

    @crossed(FAILURES)
    def test_a_leader_function_that_is_retried(self, w, ending, caplog, monkeypatch):
        test_a_failed_leader_function_is_logged_and_called_again(w, ending, caplog, monkeypatch)

    @crossed(FAILURES)
    def test_a_leader_function_that_fails_the_block(self, w, ending, caplog):
        test_with_on_error_raise_a_failed_leader_function_resigns_at_once_and_fails_the_block(w, ending, caplog)

    @pytest.mark.parametrize("api", APIS)
    @pytest.mark.parametrize("primitive", ON_SQL)
    def test_an_abandoned_generator(self, w, primitive, monkeypatch, request):
        test_a_generator_that_is_abandoned_in_a_reference_cycle_is_closed(w, primitive, monkeypatch, request)
