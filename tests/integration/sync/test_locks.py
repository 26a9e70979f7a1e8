"""Locks and elections that ordinary threads use: sharing, renewal, loss and leader functions."""

import ctypes
import gc
import threading
from collections.abc import Iterator
from contextlib import suppress
from queue import SimpleQueue

import pytest

from quorate.sync import (
    Busy,
    Client,
    Counter,
    Election,
    Grant,
    InMemoryBackend,
    JobLost,
    LeadershipLost,
    LeaderTerm,
    Lock,
    LockLost,
    Queue,
    ReadWriteLock,
    Semaphore,
)
from tests.support.sync.threads import LONG_S, client, contenders, in_threads, name, started
from tests.support.waiting import PATIENCE_S, doubling, wait_until

__all__ = ["client", "name"]


@pytest.fixture
def backend() -> InMemoryBackend:
    return InMemoryBackend()


@pytest.mark.parametrize("thread_count", [16, pytest.param(160, marks=pytest.mark.full)])
def test_threads_that_share_a_lock_and_a_client_never_lose_an_update(client: Client, name: str, thread_count: int) -> None:
    client.put(name, "0")
    lock, counter, tokens = Lock(name, on=client, ttl=LONG_S), Counter(name, on=client), []

    def increment() -> int:
        with lock as grant:
            tokens.append(grant.token)
            client.put(name, str(int(client.get(name).text) + 1))
        return counter.add()

    assert list(range(1, thread_count + 1)) == sorted(in_threads(thread_count, increment))
    assert (str(thread_count), sorted(set(tokens))) == (client.get(name).text, tokens)


def test_each_thread_in_a_shared_semaphore_releases_its_own_permit(backend: InMemoryBackend) -> None:
    semaphore, may_leave = Semaphore("gpu", permits=2, on=backend), threading.Event()

    def hold() -> None:
        with semaphore:
            may_leave.wait()

    with semaphore as grant:
        other = started(hold)
        wait_until(lambda: len(contenders(backend, "gpu", "semaphore")) == 2)

    assert (True, False) == (grant.is_released, grant.lost.is_set())
    assert [grant.hold.token] != [each.token for each in contenders(backend, "gpu", "semaphore")] != []
    may_leave.set()
    other.result(PATIENCE_S)


def test_a_lock_is_renewed_while_its_holder_computes_for_several_ttls(client: Client, name: str) -> None:
    for ttl in doubling(0.2, "the lock is renewed"):
        with suppress(LockLost), Lock(name, on=client, ttl=ttl) as grant:
            rival = started(Lock(name, on=client, timeout=3 * ttl).acquire)
            while not rival.done():
                pass
            assert grant.token
            assert isinstance(rival.exception(), Busy)
            return
        with suppress(Busy):
            rival.result().release()


@pytest.mark.parametrize("make", [lambda on: Lock("a", on=on), lambda on: Lock.all("a", "b", on=on)], ids=["one", "several"])
def test_a_lost_lock_sets_lost_refuses_its_token_and_fails_the_block_at_its_end(backend: InMemoryBackend, make) -> None:
    has_finished = False
    with pytest.raises(LockLost, match="is no longer valid"), make(backend) as held:
        grant = held if isinstance(held, Grant) else held[0]
        assert (False, False, False) == (bool(grant.lost), grant.lost.is_set(), grant.lost.wait(0))
        waiter = started(grant.lost.wait)
        backend.expire_leases()

        assert (True, True) == (waiter.result(PATIENCE_S), grant.lost.is_set())
        with pytest.raises(LockLost):
            _ = grant.token
        assert 1 == Counter("other calls still work", on=backend).add()
        has_finished = True

    assert has_finished


@pytest.mark.parametrize("error", [ValueError(), KeyboardInterrupt(), SystemExit(3), StopIteration()], ids=repr)
@pytest.mark.parametrize("make", [lambda on: Lock("a", on=on), lambda on: Lock.all("a", "b", on=on)], ids=["one", "several"])
def test_the_loss_of_a_lock_does_not_mask_the_exception_of_the_block(backend: InMemoryBackend, make, error: BaseException) -> None:
    with pytest.raises(BaseException) as raised, make(backend):
        backend.expire_leases()
        wait_until(lambda: not contenders(backend, "a"))
        raise error

    assert error is raised.value


def test_with_on_loss_event_the_end_of_the_block_raises_nothing(backend: InMemoryBackend) -> None:
    with Lock("a", on=backend, on_loss="event") as grant:
        backend.expire_leases()
        assert grant.lost.wait(PATIENCE_S)


def test_a_lost_job_fails_its_block_and_is_delivered_again(backend: InMemoryBackend) -> None:
    (queue := Queue("mail", on=backend)).put("letter")
    with pytest.raises(JobLost), queue.get():
        backend.expire_leases()

    assert 2 == queue.get(timeout=PATIENCE_S).attempt


def test_an_owner_reenters_its_lock_and_readers_exclude_a_writer(backend: InMemoryBackend) -> None:
    lock = ReadWriteLock("catalog", on=backend, timeout=0)
    with lock.write() as grant:
        with lock.read(owner=grant) as again, lock.write(owner=grant):
            assert grant is again
        lock.write(owner=grant).acquire().release()
        assert not grant.is_released
        assert grant.token
    with lock.read(), lock.read(), pytest.raises(Busy):
        lock.write().acquire()


def test_a_decorated_function_holds_the_lock_and_a_generator_holds_it_until_it_is_collected(backend: InMemoryBackend) -> None:
    lock = Lock("report", on=backend, timeout=0, ttl=LONG_S)

    @lock
    def holder_count() -> int:
        return len(contenders(backend, "report"))

    @lock
    def rows() -> Iterator[int]:
        yield from range(3)

    assert 1 == holder_count()
    cycle = [rows()]
    cycle.append(cycle)
    assert (0, 1) == (next(cycle[0]), started(cycle[0].__next__).result(PATIENCE_S))
    with pytest.raises(Busy):
        holder_count()
    del cycle
    wait_until(lambda: gc.collect() >= 0 and not contenders(backend, "report"))


def test_a_candidate_leads_again_after_a_loss_but_only_when_its_function_has_returned(backend: InMemoryBackend) -> None:
    terms, may_return = SimpleQueue(), threading.Event()

    def lead(term: LeaderTerm) -> None:
        terms.put(term)
        term.lost.wait()
        may_return.wait()
        _ = term.token  # The LeadershipLost that this raises is the normal end of a leader function.

    election = Election("scheduler", on=backend)
    with election.leading(lead):
        (first := terms.get(timeout=PATIENCE_S)).proclaim("here")
        assert "here" == next(election.observe()).note
        backend.expire_leases()
        election.campaign().release()
        assert terms.empty()
        may_return.set()
        assert terms.get(timeout=PATIENCE_S).token > first.hold.token

    assert [] == contenders(backend, "scheduler", "election")


def test_a_resigning_leader_keeps_the_leadership_until_its_function_returns(backend: InMemoryBackend) -> None:
    terms, may_return = SimpleQueue(), threading.Event()
    with Election("scheduler", on=backend).leading(lambda term: (terms.put(term), may_return.wait())) as candidacy:
        term, resigning = terms.get(timeout=PATIENCE_S), started(candidacy.resign)
        assert term.lost.wait(PATIENCE_S)
        with pytest.raises(LeadershipLost, match="resigning"):
            _ = term.token
        assert (False, 1) == (resigning.done(), len(contenders(backend, "scheduler", "election")))
        may_return.set()
        resigning.result(PATIENCE_S)
        assert [] == contenders(backend, "scheduler", "election")
        candidacy.resume()
        terms.get(timeout=PATIENCE_S)


def test_a_leader_function_can_resign(backend: InMemoryBackend) -> None:
    has_resigned = threading.Event()

    def lead(term: LeaderTerm) -> None:
        candidacy.resign()
        if term.lost.wait(PATIENCE_S):
            has_resigned.set()

    def campaign() -> None:
        with candidacy:
            has_resigned.wait()
            wait_until(lambda: not contenders(backend, "scheduler", "election"))

    candidacy = Election("scheduler", on=backend).leading(lead)
    started(campaign).result(PATIENCE_S)


def test_an_exception_from_another_thread_ends_a_long_wait(backend: InMemoryBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    """Dramatiq raises its time limit in this way."""
    monkeypatch.setattr("quorate.sync.bridge.calls.INTERRUPT_CHECK_S", 0.001)
    threads = []
    with Lock("a", on=backend, ttl=LONG_S) as grant:
        waiting = started(lambda: threads.append(threading.get_ident()) or Lock("a", on=backend).acquire())
        wait_until(lambda: 2 == len(contenders(backend, "a")) and not grant.lost.wait(0.02), "the thread waits")
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(*threads), ctypes.py_object(ZeroDivisionError))
        assert isinstance(waiting.exception(PATIENCE_S), ZeroDivisionError)
        wait_until(lambda: 1 == len(contenders(backend, "a")), "the thread leaves the queue")


def test_a_decorator_computes_the_names_from_the_arguments(backend: InMemoryBackend) -> None:
    @Lock("user/{user}", on=backend)
    @Lock.all("account/{source}", "account/{target}", on=backend)
    def transfer(user, source, target=2):
        yield [len(contenders(backend, name)) for name in ("user/7", "account/1", "account/2", "account/3")]

    assert [[1, 1, 1, 0], [0, 1, 0, 1]] == [*transfer(7, 1), *transfer(8, target=1, source=3)]
