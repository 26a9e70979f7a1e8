"""Mixing up the two APIs raises an error that names the remedy."""

import asyncio
import copy
from contextlib import AbstractAsyncContextManager, AbstractContextManager

import pytest

import quorate
from quorate import BadRequest, sync
from tests.support.sync.threads import LONG_S, contenders
from tests.support.waiting import until

NOWHERE = "127.0.0.1:1"
MANAGERS = {
    "client": lambda api: api.connect(NOWHERE),
    "lock": lambda api: api.Lock("a", on=api.InMemoryBackend()),
    "several locks": lambda api: api.Lock.all("a", on=api.InMemoryBackend()),
    "barrier": lambda api: api.Barrier("a", parties=1, on=api.InMemoryBackend()),
    "limiter": lambda api: api.RateLimiter("a", rate="1/s"),
    "shared limiter": lambda api: api.DistributedRateLimiter("a", rate="1/s", on=api.InMemoryBackend()),
    "candidacy": lambda api: api.Election("a", on=api.InMemoryBackend()).leading(print),
    "registration": lambda api: api.Registration("a", address=NOWHERE, on=api.InMemoryBackend()),
    "gossip": lambda api: api.Gossip("a", listen="127.0.0.1:0"),
}


@pytest.mark.parametrize("kind", MANAGERS)
def test_a_with_statement_on_an_asyncio_object_names_the_synchronous_api(kind: str) -> None:
    manager = MANAGERS[kind](quorate)
    with pytest.raises(TypeError, match=r"`async with`.*`quorate\.sync`"), manager:
        pass

    assert not hasattr(manager, "__enter__") and not hasattr(manager, "__exit__")
    assert not isinstance(manager, AbstractContextManager)


@pytest.mark.parametrize("kind", MANAGERS)
async def test_an_async_with_statement_on_a_synchronous_object_names_the_asyncio_api(kind: str) -> None:
    with pytest.raises(TypeError, match=r"`with`.*import it from `quorate`"):
        async with (manager := MANAGERS[kind](sync)):
            pass

    assert not isinstance(manager, AbstractAsyncContextManager)


async def test_a_call_in_a_running_event_loop_names_the_asyncio_api_and_works_in_a_thread() -> None:
    counter, lock = sync.Counter("a", on=(backend := sync.InMemoryBackend())), sync.Lock("a", on=backend)
    for call in (counter.add, lock.__enter__, lock.acquire, lambda: sync.connect(NOWHERE).get("a")):
        with pytest.raises(BadRequest, match=r"use the asyncio API.*from quorate import"):
            call()

    assert 1 == await asyncio.to_thread(counter.add)


async def test_a_block_that_is_left_in_a_running_event_loop_fails_but_releases_its_lock() -> None:
    lock = sync.Lock("a", on=(backend := sync.InMemoryBackend()), ttl=LONG_S)
    await asyncio.to_thread(lock.__enter__)
    with pytest.raises(BadRequest, match="use the asyncio API"):
        lock.__exit__(None, None, None)

    await until(lambda: not contenders(backend, "a"), blocking=True)


@pytest.mark.parametrize(("api", "other"), [(quorate, sync), (sync, quorate)], ids=["asyncio", "sync"])
@pytest.mark.parametrize("primitive", ["Lock", "ReadWriteLock", "Election", "Queue", "Counter", "ServiceClient"])
def test_a_primitive_refuses_a_client_of_the_other_api(api, other, primitive: str) -> None:
    with pytest.raises(BadRequest, match=r"`on` must be .*quorate\.sync"):
        made = getattr(api, primitive)("a", on=other.connect(NOWHERE))
        made.write()  # The asyncio ReadWriteLock checks its arguments only here.


def test_asynchronous_functions_are_refused_where_they_are_passed() -> None:
    async def work(*_: object) -> None: ...

    backend = sync.InMemoryBackend()
    for accept in (
        sync.Lock("a", on=backend),
        sync.RateLimiter("a", rate="1/s"),
        sync.Election("a", on=backend).leading,
        sync.ServiceClient("a", on=[NOWHERE]).call,
        lambda check: sync.Registration("a", address=NOWHERE, on=backend, check=check),
    ):
        with pytest.raises(BadRequest, match="is asynchronous"):
            accept(work)
    with pytest.raises(BadRequest, match=r"import the decorator from `quorate\.sync`"):
        quorate.Lock("a", on=quorate.InMemoryBackend())(print)


def test_a_client_cannot_be_copied_and_its_attributes_are_read_only() -> None:
    client = sync.connect(NOWHERE)
    with pytest.raises(TypeError, match="create it in each process"):
        copy.deepcopy(client)
    with pytest.raises(AttributeError, match="read-only"):
        client.group_name = "other"
