"""A wrong argument is refused where it is given. Lock names can refer to a call's arguments."""

import asyncio
import inspect
from contextlib import asynccontextmanager
from functools import partial, wraps
from types import NoneType, SimpleNamespace

import pytest

from quorate import (
    BadRequest,
    Barrier,
    Counter,
    Election,
    InMemoryBackend,
    Lock,
    LockLost,
    OncePerPeriod,
    Queue,
    ReadWriteLock,
    TooLarge,
    connect,
    logs,
)
from quorate.cluster.client.transaction import delete_range, exists, get, put
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster


@pytest.fixture
def on():
    logs._warned.clear()
    return InMemoryBackend()


@pytest.mark.parametrize(
    ("declare", "message"),
    [
        (lambda on: Lock("\udcff", on=on), "UTF-8"),
        (lambda on: OncePerPeriod("", period="1d", timezone="UTC", on=on), "^name must be a non-empty"),
        (lambda on: Lock("a", on=on)(OncePerPeriod("a", period="1d", timezone="UTC", on=on)(asyncio.sleep)), "itself"),
        (lambda on: Lock(42, on=on), "name"),
        (lambda on: Lock("a", on=on, ttl="10"), "ttl"),
        (lambda on: Lock("a", on=on, timeout=-1), "timeout"),
        (lambda on: Lock("a", on=on, owner="me"), "owner"),
        (lambda on: Lock("a", on=on, on_loss="Cancel"), "on_loss must be one of cancel, event"),
        (lambda on: Lock.all(("a", "b"), on=on), "separate argument"),
        (lambda on: Lock.all("a", on=on, timeout=float("nan")), "timeout"),
        (lambda on: Lock("{a}", on=on)(lambda a: None), "synchronous"),
        (lambda on: ReadWriteLock("", on=on), "name"),
        (lambda on: Election("a", on=on, ttl=0), "ttl"),
        (lambda on: Election("a", on=on).leading(None), "function"),
        (lambda on: Barrier("a", parties=2, on=on, ttl=None), "ttl"),
        (lambda on: Queue("a", on=on, ttl=float("nan")), "ttl"),
    ],
)
def test_a_wrong_argument_is_refused_at_the_declaration(on, declare, message):
    with pytest.raises(BadRequest, match=message):
        declare(on)


async def test_another_job_with_a_known_id_is_refused(on):
    queue = Queue("a", on=on)
    results = await asyncio.gather(*(queue.put(job, id=id) for job, id in ["a1", "b1", "a1", "b2"]), return_exceptions=True)

    assert [NoneType, BadRequest, NoneType, NoneType] == list(map(type, results))
    assert 2 == await queue.size()


async def test_an_id_that_was_stored_without_its_payloads_hash_still_deduplicates(on):
    await on.store.transaction([], [put("_quorate/queue/a\0id/0000000000000000/1", "")])
    await Queue("a", on=on).put("job", id="1")

    assert 0 == await Queue("a", on=on).size()


async def test_a_leader_function_runs_again_after_an_exception(on):
    tokens = asyncio.Queue()

    async def lead(term):
        tokens.put_nowait(term.token)
        raise ConnectionError

    async with Election("a", on=on).leading(lead):
        assert await tokens.get() < await tokens.get()


def test_a_workers_loop_outlasts_an_outage():
    async def work(queue):
        return (await anext(queue)).value

    with quiet_cluster(1) as cluster:
        client, process = cluster.client("client")
        queue = Queue("a", on=client)
        cluster.run(process.spawn(queue.put("job")))
        links = [pair for host in cluster.hosts for pair in (("client", host), (host, "client"))]
        cluster.cut(links)
        working = process.spawn(work(queue))
        assert not cluster.run_until(working.done, 20 * SECOND)
        cluster.restore(links)
        assert b"job" == cluster.run(working)


async def test_zero_is_an_idempotency_key(on):
    for id in (0, "0", "", ""):
        await Queue("a", on=on).put("job", id=id)
    assert 3 == await Queue("a", on=on).size()


def test_a_result_is_false_if_nothing_happened_or_was_found(on):
    async def truths(client):
        checked = await client.transaction([exists("a")], [get("a")], [get("a")])
        swapped = await client.compare_and_swap("a", expected="1", value="2")
        return set(map(bool, [checked, *checked.results, swapped, await client.range(prefix="a"), await client.delete("a")]))

    async def scenario(client):
        with pytest.raises(BadRequest, match="consistency"):
            await client.get("a", consistency="local")
        with pytest.raises(TypeError, match="has not run"):
            bool(client.txn())
        await client.put("a", "1")
        return await truths(client), await truths(client)

    with quiet_cluster(1) as cluster:
        client, process = cluster.client("client")
        assert ({True}, {False}) == cluster.run(process.spawn(scenario(client)))


@pytest.mark.parametrize(
    ("template", "name"),
    [("a/{order.id}", "a/7"), ("{shard:03}/{options[extra][k]}", "001/v"), ("{shard}:{1}", "1:{1}")],
)
async def test_a_decorator_computes_the_name_from_the_arguments(on, template, name):
    @Lock(template, on=on)
    async def work(order, shard=1, **options):
        return len(await on.contenders("lock", name))

    assert inspect.iscoroutinefunction(work)
    assert 1 == await work(SimpleNamespace(id=7), extra={"k": "v"})


async def test_a_lost_lock_with_a_computed_name_cancels_a_context_manager(on):
    @Lock.all("a/{number}", on=on)
    @asynccontextmanager
    async def editing(number):
        yield

    with pytest.raises(LockLost, match="a/3"):
        async with editing(3):
            on.expire_leases()
            await asyncio.Event().wait()


@pytest.mark.parametrize(("template", "message"), [("{order}", "differs in each process"), ("{order.id}", "cannot compute")])
async def test_a_name_that_would_not_identify_the_argument_is_refused(on, template, message):
    @Lock(template, on=on)
    async def work(order): ...

    with pytest.raises(BadRequest, match=message):
        await work(object())


async def test_a_placeholder_that_would_not_be_replaced_is_refused(on):
    async def work(account): ...

    with pytest.raises(BadRequest, match=r"^\{acount\} .* f-string"):
        Lock("a/{acount}", on=on)(work)
    with pytest.raises(BadRequest, match=r"^\{account\} .* f-string"):
        await Lock("a/{account}", on=on).acquire()


async def test_a_name_is_never_computed_from_a_shifted_argument(on):
    async def pay(session, account, cents):
        return len(await on.contenders("lock", "a/7"))

    @Lock("a/{account}", on=on)
    @wraps(pay)
    async def injecting(*args, **kwargs):
        return await pay(None, *args, **kwargs)

    assert 1 == await Lock("a/{account}", on=on)(wraps(pay)(partial(pay, None)))(7, 100)  # This is what `method_decorator` does.
    assert 1 == await injecting(account=7, cents=100)
    with pytest.raises(BadRequest, match="directly above"):
        await injecting(7, 100)


@pytest.mark.parametrize("condition", [exists("a"), exists(prefix="a")])
async def test_conditions_cannot_be_joined_with_and(on, condition):
    assert not await on.store.transaction([condition, exists("b")], [])
    with pytest.raises(TypeError, match=r"when\(a, b\)"):
        _ = condition and exists("b")


@pytest.mark.parametrize("bounds", [{}, {"prefix": None}, {"start": "", "end": ""}])
def test_a_deletion_without_bounds_is_refused(bounds):
    with pytest.raises(BadRequest, match='use the prefix ""'):
        delete_range(**bounds)


async def test_a_call_in_which_a_default_could_hide_a_shifted_argument_is_refused(on):
    async def pay(session, account, cents=0): ...

    @Lock("a/{account}", on=on)
    @wraps(pay)
    async def decorated(*args, **kwargs): ...

    await decorated(None, 7, 100)
    await decorated(account=7)
    await Lock("a/{account}", on=on)(pay)(None, 7)
    await Lock("a/{account}", on=on)(Lock("b", on=on)(pay))(None, 7)
    for function in (decorated, Lock("c/{account}", on=on)(Lock("b", on=on)(decorated))):
        with pytest.raises(BadRequest, match="pass `account` by keyword"):
            await function(7, 100)


@pytest.mark.parametrize(
    ("call", "argument"),
    [
        (lambda on: connect("localhost:1", timeout="5"), "timeout"),
        (lambda on: connect("localhost:1", session_ttl=0), "session_ttl"),
        (lambda on: Queue("a", on=on).get(timeout=-1), "timeout"),
        (lambda on: Queue("a", on=on).drop(0), "numbers"),
        (lambda on: Counter("a", on=on).add(1.5), "amount"),
    ],
)
async def test_an_error_names_the_argument(on, call, argument):
    with pytest.raises(BadRequest, match=f"^{argument} "):
        await call(on)


async def test_a_lock_name_that_is_too_long_is_refused_with_its_limit(on):
    async with Lock("a" * 4065, on=on):
        with pytest.raises(TooLarge, match="lock name must be at most 4065 bytes, got 4066"):
            Lock("é" * 2033, on=on)


@pytest.mark.parametrize("waits", [False, True])
async def test_a_holder_that_marks_its_own_lock_as_lost_gets_only_lock_lost(on, waits):
    with pytest.raises(LockLost, match="was given up"):
        async with Lock("a", on=on) as grant:
            grant.hold.lose("was given up")
            if waits:
                await asyncio.sleep(0)
                pytest.fail("the block was not cancelled")
    await asyncio.sleep(1)
