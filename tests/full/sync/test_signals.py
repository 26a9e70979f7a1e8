"""A signal ends any wait of the main thread, and leaves no waiter behind."""

import signal

import pytest

from quorate.sync import Barrier, BarrierBroken, Election, Lock
from tests.support.databases import mariadb, postgresql
from tests.support.ports import reserved_address
from tests.support.sync.programs import EVERY_SERVER, Program, Site, Start, cluster, name, redis_server, site, start, zookeeper_server
from tests.support.sync.threads import LONG_S
from tests.support.waiting import wait_until

__all__ = ["cluster", "mariadb", "name", "postgresql", "redis_server", "site", "start", "zookeeper_server"]

WAITING = """
import asyncio
from quorate.sync.bridge.calls import BridgedCall
from quorate.sync.bridge.runtime import current_runtime
from tests.support.waiting import wait_until
class SoftTimeLimitExceeded(Exception): ...
def on_time_limit(*_): raise SoftTimeLimitExceeded
signal.signal(signal.SIGUSR1, on_time_limit)
def waits():
    return [task for task in asyncio.all_tasks(current_runtime().loop) if task.get_name() == f"Thread-{{threading.main_thread().ident}}"]
def report():
    wait_until(lambda: sys._current_frames()[threading.main_thread().ident].f_code is BridgedCall.wait.__code__)
    wait_until(waits)
    say("waiting")
current_runtime().prepare_call()
{before}
in_daemon(report)
try:
    {wait}
except (KeyboardInterrupt, SoftTimeLimitExceeded) as error:
    wait_until(lambda: not waits())
    say(type(error).__name__)
pause()
{after}
"""
QUEUEING = {
    "with": "with Lock(name, on=on, ttl=LONG_S): pass",
    "acquire": "Lock(name, on=on, ttl=LONG_S).acquire()",
    "campaign": "Election(name, on=on, ttl=LONG_S).campaign()",
}


def waiting(start: Start, on: str, wait: str, *, before: str = "", after: str = "") -> Program:
    program = start(on, WAITING.format(before=before, wait=wait, after=after))
    assert "waiting" == program.hear()
    return program


def interrupt(program: Program, number: signal.Signals = signal.SIGINT) -> None:
    program.process.send_signal(number)
    assert {signal.SIGINT: "KeyboardInterrupt", signal.SIGUSR1: "SoftTimeLimitExceeded"}[number] == program.hear()


def finish(program: Program) -> None:
    program.resume()
    assert (0, "") == program.end()


@EVERY_SERVER
@pytest.mark.parametrize(("wait", "number"), [*((wait, signal.SIGINT) for wait in QUEUEING), ("with", signal.SIGUSR1)])
def test_an_interrupted_contender_leaves_the_queue(site: Site, start: Start, name: str, wait: str, number: signal.Signals) -> None:
    kind = "election" if wait == "campaign" else "lock"
    grant = Election(name, on=site.on, ttl=LONG_S).campaign() if wait == "campaign" else Lock(name, on=site.on, ttl=LONG_S).acquire()
    program = waiting(start, site.source, QUEUEING[wait])
    wait_until(lambda: len(site.tokens(name, kind)) == 2)
    interrupt(program, number)

    wait_until(lambda: [grant.token] == site.tokens(name, kind))
    finish(program)
    grant.release()


@EVERY_SERVER
def test_a_contender_that_ctrl_c_ends_leaves_the_queue_before_it_exits(site: Site, start: Start, name: str) -> None:
    with Lock(name, on=site.on, ttl=LONG_S) as grant:
        program = start(site.source, QUEUEING["with"])
        wait_until(lambda: len(site.tokens(name)) == 2)
        program.process.send_signal(signal.SIGINT)
        code, errors = program.end()

        assert (-signal.SIGINT, 1, [grant.token]) == (code, errors.count("Traceback"), site.tokens(name))


@pytest.mark.parametrize(
    ("before", "wait", "after"),
    [
        ("queue = Queue(name, on=on, ttl=LONG_S)", "queue.get()", "queue.put('1'); assert 1 == Queue(name, on=on).get(timeout=30).attempt"),
        (
            "queue = Queue(name, on=on, maxsize=1); queue.put('1')",
            "queue.put('2')",
            "with queue.get(): pass\nqueue.put('3', timeout=30); assert b'3' == queue.get().value",
        ),
        ("latch = Latch(name, count=1, on=on)", "latch.wait()", "latch.count_down(); latch.wait()"),
        ("watch = on.watch(name).__enter__()", "next(watch)", "assert on.put(name, 'x').revision == next(watch).revision"),
        ("events = Election(name, on=on).observe(); next(events)", "next(events)", ""),
        ("limiter = RateLimiter(name, rate='1/day'); limiter.wait()", "limiter.wait()", ""),
        ("limiter = DistributedRateLimiter(name, rate='1/day', on=on, mode='strict', timeout=30); limiter.wait()", "limiter.wait()", ""),
        ("grant = Lock(name, on=on, ttl=LONG_S).acquire()", "grant.lost.wait()", "assert grant.token"),
    ],
    ids=["queue get", "queue put", "latch", "watch", "observer", "limiter", "shared limiter", "loss"],
)
def test_an_interrupted_wait_leaves_its_object_usable(site: Site, start: Start, before: str, wait: str, after: str) -> None:
    program = waiting(start, site.source, wait, before=before, after=after)
    interrupt(program)
    finish(program)


def test_a_party_that_is_interrupted_at_the_entry_of_a_barrier_is_not_counted(site: Site, start: Start, name: str) -> None:
    program = waiting(start, site.source, "with Barrier(name, parties=2, on=on, ttl=LONG_S): pass")
    wait_until(lambda: site.on.range(prefix=f"_quorate/barrier/{name}").items)
    interrupt(program)

    wait_until(lambda: not site.on.range(prefix=f"_quorate/barrier/{name}").items)
    finish(program)


def test_a_party_that_is_interrupted_at_the_exit_of_a_barrier_breaks_the_round(site: Site, start: Start, name: str) -> None:
    program = waiting(start, site.source, "with Barrier(name, parties=2, on=on, ttl=LONG_S): pass")
    with pytest.raises(BarrierBroken), Barrier(name, parties=2, on=site.on, ttl=LONG_S):
        wait_until(lambda: site.on.get(f"_quorate/barrier/{name}\0").version == 3, "the other party has finished")
        interrupt(program)
        wait_until(lambda: not site.on.range(prefix=f"_quorate/barrier/{name}").items)
    finish(program)


@pytest.mark.parametrize("wait", ["on.start()", "on.put('key', 'value')", "Lock(name, on=on).acquire()", "on.watch('key').get()"])
def test_connecting_to_a_dead_cluster_can_be_interrupted(start: Start, wait: str) -> None:
    program = waiting(start, f"sync.connect({reserved_address()!r}, timeout=LONG_S)", wait)
    interrupt(program)
    finish(program)


def test_a_signal_handler_can_call_quorate_while_the_main_thread_waits(site: Site, start: Start) -> None:
    before = "latch = Latch(name, count=1, on=on); signal.signal(signal.SIGTERM, lambda *_: latch.count_down())"
    program = waiting(start, site.source, "latch.wait()", before=before)
    program.process.terminate()
    finish(program)


@pytest.mark.exhaustive(keep=1)
@EVERY_SERVER
@pytest.mark.parametrize("seed", [1, pytest.param(2, marks=pytest.mark.exhaustive)])
def test_an_interrupt_that_races_with_the_grant_leaves_the_lock_free(site: Site, start: Start, name: str, seed: int) -> None:
    program = start(
        site.source,
        f"""
        import random
        rng, lock, limit_s, counts = random.Random({seed}), Lock(name, on=on, ttl=LONG_S), 0.001, [0, 0]
        def on_alarm(_, frame):
            # No Python code can handle an exception that is raised before the first statement of `__exit__`.
            if (frame.f_code.co_name, frame.f_lineno) != ("__exit__", frame.f_code.co_firstlineno):
                raise KeyboardInterrupt
        def on_unraisable(lost):
            # Python drops an exception in a weak reference's callback, which a garbage collection can run in any thread.
            if (lost.exc_type, getattr(lost.object, "__module__", "")) != (KeyboardInterrupt, "_weakrefset"):
                sys.__unraisablehook__(lost)
        sys.unraisablehook = on_unraisable
        signal.signal(signal.SIGALRM, on_alarm)
        lock.acquire().release()
        for _ in range(1_500):
            is_interrupted = False
            try:
                signal.setitimer(signal.ITIMER_REAL, rng.uniform(1e-6, limit_s))
                with lock:
                    pass
                signal.setitimer(signal.ITIMER_REAL, 0)
            except KeyboardInterrupt:
                is_interrupted = True
            limit_s *= 1.02 if is_interrupted else 0.9  # The limit follows the duration of a cycle on this machine.
            counts[is_interrupted] += 1
            Lock(name, on=on, ttl=LONG_S, timeout=20).acquire().release()
            if sum(counts) % 100 == 0:
                say(*counts)
        pause()
        """,
    )
    completed_count, interrupted_count = map(int, [program.hear() for _ in range(15)][-1].split())

    assert (True, True, []) == (completed_count > 50, interrupted_count > 500, site.tokens(name))
    finish(program)
