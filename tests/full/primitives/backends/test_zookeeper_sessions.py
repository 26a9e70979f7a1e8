"""The sessions of the ZooKeeper backend: kazoo stays off the event loop, outages are bounded, and nothing is left behind."""

import asyncio
import sys
import threading
from contextlib import AsyncExitStack

import pytest
from kazoo.handlers.threading import SequentialThreadingHandler
from kazoo.security import make_digest_acl

from quorate import BadRequest, Busy, Election, Forbidden, Lock, Unavailable, ZooKeeperBackend
from quorate.primitives.backends.interface import Backend
from quorate.primitives.backends.zookeeper.client import TappedSocket
from quorate.primitives.backends.zookeeper.session import IN_FLIGHT_MAX
from tests.contracts.backends import LONG_S, lock, name, start_waiter
from tests.support.databases import Server
from tests.support.lock_servers import own_zookeeper
from tests.support.primitives.backends import ZooKeeperWorld, entered
from tests.support.relay import Lost
from tests.support.waiting import PATIENCE_S, until, wait_until

__all__ = ["entered", "name", "own_zookeeper"]

SESSION_MS_MAX = 60_000
"""The `maxSessionTimeout` of the test's server."""
THREADS_PER_SESSION = 4


@pytest.fixture
def world(entered: AsyncExitStack, own_zookeeper: Server) -> ZooKeeperWorld:
    return ZooKeeperWorld(entered, own_zookeeper)


async def hand_over(backend: Backend, name: str) -> None:
    hold = await asyncio.wait_for(backend.acquire(lock(name)), PATIENCE_S)
    waiting = await start_waiter(backend, lock(name))
    await hold.proclaim("a note")
    await hold.release()
    await (await waiting).release()


async def test_no_function_of_kazoo_runs_on_the_event_loop(own_zookeeper: Server, name: str) -> None:
    called = set()

    def note(frame, event: str, _: object) -> None:
        if event == "call" and "/kazoo/" in frame.f_code.co_filename:
            called.add(frame.f_code.co_qualname)

    sys.setprofile(note)  # It applies to this thread only.
    try:
        async with ZooKeeperBackend(f"localhost:{own_zookeeper.port}") as backend:
            await hand_over(backend, name)
            await anext(Election(name, on=backend).observe())
    finally:
        sys.setprofile(None)

    assert set() == called


@pytest.mark.parametrize("options", [{}, {"handler": SequentialThreadingHandler()}])
async def test_a_holder_relies_only_on_the_session_timeout_that_the_server_grants(world: ZooKeeperWorld, name: str, options: dict) -> None:
    backend = await world.backend(**options)
    hold = await backend.acquire(lock(name, ttl=LONG_S))
    assert hold.is_valid
    timing = (await backend._pool.get(LONG_S)).timing
    awake_ms = timing.now_ms
    timing.now_ms = lambda: awake_ms() + SESSION_MS_MAX

    assert not hold.is_valid


async def test_no_lock_is_granted_if_kazoo_bypasses_the_tapped_socket(world: ZooKeeperWorld, name: str, monkeypatch) -> None:
    monkeypatch.delattr(TappedSocket, "recv")

    with pytest.raises(BadRequest, match="cannot read the granted session timeout"):
        await (await world.backend()).acquire(lock(name))


@pytest.mark.parametrize("outage", ["down", "silent"])
async def test_attempts_end_during_an_outage_and_succeed_after_it(own_zookeeper: Server, name: str, outage: str) -> None:
    begin, end = (own_zookeeper.kill, own_zookeeper.start) if outage == "down" else (own_zookeeper.pause, own_zookeeper.resume)
    async with ZooKeeperBackend(own_zookeeper.url()) as backend:
        hold = await backend.acquire(lock(name))
        session, thread_count = await backend._pool.get(LONG_S), threading.active_count()
        begin()
        try:
            attempts = [backend.acquire(lock(f"{name}/{number}", timeout=0.1 * (number % 2))) for number in range(1_000)]
            released, *errors = await asyncio.wait_for(asyncio.gather(hold.release(), *attempts, return_exceptions=True), PATIENCE_S)

            assert (None, {Unavailable}, {Busy}) == (released, set(map(type, errors[::2])), set(map(type, errors[1::2])))
            assert threading.active_count() <= thread_count
            assert len(session._backlog) + len(session._urgent) + len(session._in_flight) <= IN_FLIGHT_MAX + 2
        finally:
            await asyncio.to_thread(end)
        await hand_over(backend, name)


async def test_a_lock_survives_a_reconnection_whose_handshake_gets_no_response(
    world: ZooKeeperWorld, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A server that is starting, or a load balancer in front of a dead one, can accept a connection and never respond."""
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    [through] = world.relays[backend]
    with monkeypatch.context() as patch, world.cut_off(backend):
        patch.setattr("quorate.primitives.backends.zookeeper.client.CONNECT_S_MAX", 0.2)
        through.lose(Lost.REQUEST, "")
        with pytest.raises(Busy):
            await backend.acquire(lock(f"{name}/other", timeout=0.1))
        await until(lambda: len(through.connections) > 2, "the client has given up its first new connection")

    with pytest.raises(Busy):
        await backend.acquire(lock(name, timeout=0))
    await hold.release()
    await hand_over(backend, name)


async def test_a_session_with_a_silent_server_leaves_no_thread(world: ZooKeeperWorld, name: str) -> None:
    backend, before = await world.backend(), set(threading.enumerate())
    with world.cut_off(backend):
        for _ in range(20):
            with pytest.raises(Busy):
                await backend.acquire(lock(name, timeout=0.01))
        assert len(set(threading.enumerate()) - before) <= THREADS_PER_SESSION
        await backend.close()
        await until(lambda: set(threading.enumerate()) <= before, "the threads have ended")


async def test_computed_ttls_leave_one_session(world: ZooKeeperWorld, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.primitives.backends.session_pool.SWEEP_MS", 200)
    backend, before = await world.backend(), set(threading.enumerate())
    # All are held until the end, so that on a slow machine no sweep makes room for further exact ttls.
    holds = [await backend.acquire(lock(f"{name}/{number}", ttl=40 + number / 10)) for number in range(100)]
    for hold in holds:
        await hold.release()
    [through] = world.relays[backend]

    await until(lambda: len(set(threading.enumerate()) - before) <= THREADS_PER_SESSION, "the threads have ended")
    await until(lambda: sum(not connection.done() for connection in through.connections) == 1, "the connections are closed")
    assert len(through.connections) < 20


def test_a_declared_backend_serves_one_event_loop_after_another(own_zookeeper: Server, name: str) -> None:
    before = set(threading.enumerate())
    declared = Lock(name, on=ZooKeeperBackend(own_zookeeper.url()), ttl=LONG_S, timeout=PATIENCE_S)
    first, second = [asyncio.run(declared.acquire()) for _ in range(2)]

    assert first.hold.token < second.hold.token
    assert first.lost.is_set()
    wait_until(lambda: set(threading.enumerate()) <= before, "the threads have ended")


async def test_only_the_user_who_created_a_lock_can_delete_it(world: ZooKeeperWorld, name: str) -> None:
    async def backend_of(*logins: str) -> ZooKeeperBackend:
        hosts = f"127.0.0.1:{world.server.port}/{name}"  # In a new chroot, the first user also creates the common parents.
        return await world.entered.enter_async_context(ZooKeeperBackend(hosts, auth_data=[("digest", login) for login in logins]))

    async with (await world.backend())._session() as session:
        await session.request(lambda client: client.ensure_path_async(f"/{name}"))
    owner = await backend_of("app:secret")
    hold = await owner.acquire(lock(name))
    assert await owner._job_records().write(name, "started", hold)

    for stranger in (await backend_of(), await backend_of("other:secret")):
        assert [hold.token] == [contender.token for contender in await stranger.contenders("lock", name)]
        with pytest.raises(Forbidden, match="the user who created the lock"):
            await stranger._force_release("lock", name, hold.token)
        with pytest.raises(Forbidden):
            await stranger._job_records().delete(name)
        await hand_over(stranger, f"{name}/of {id(stranger)}")
    await hold.release()
    await hand_over(await backend_of("app:new secret", "app:secret"), name)


async def test_refusals_are_reported_as_such(world: ZooKeeperWorld, name: str) -> None:
    await hand_over(await world.backend(), f"{name}/creates the parents")
    owner = await world.backend(auth_data=[("digest", "app:secret")], default_acl=[make_digest_acl("app", "secret", all=True)])
    await hand_over(owner, name)

    with pytest.raises(Forbidden, match="NoAuthError"):
        await (await world.backend()).acquire(lock(name))
    with pytest.raises(Forbidden, match="AuthFailedError"):
        await (await world.backend(auth_data=[("unknown", "scheme")])).acquire(lock(name))
    with pytest.raises(TypeError, match="unexpected keyword"):
        await (await world.backend(misspelled=True)).acquire(lock(name))


async def test_the_loss_of_a_lock_names_the_closing_of_its_backend(world: ZooKeeperWorld, name: str) -> None:
    backend = await world.backend()
    hold = await backend.acquire(lock(name))
    await backend.close()

    assert "backend was closed" in hold.loss_reason
