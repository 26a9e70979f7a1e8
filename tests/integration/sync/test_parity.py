"""The synchronous API has the names, members and signatures of the asyncio API, and passes every argument on."""

from collections.abc import Iterator
from unittest.mock import ANY

import pytest
from redis.asyncio import Redis

import quorate
from quorate import sync
from quorate.cluster import client, embedded
from quorate.primitives.coordination import fencing
from tests.support.sync_parity import differences, handwritten, lost_arguments

HANDLES = (
    "BaseLock", "Candidacy", "GossipCounter", "GossipMap", "GossipSet", "Grant", "Job", "KeyValueTransaction", "Lease", "LockHandle",
    "Subscription", "Watch",
)  # fmt: skip
EXCEPTIONS = {
    "AwaitableClient": "It exists so that `await connect(...)` works.",
    "LeaseRequest": "It exists so that `client.lease(...)` can be awaited or entered. The synchronous method returns the lease.",
    "ReplicatedLog": "Services implement this asyncio interface inside a node.",
    "Event": "It replaces asyncio.Event.",
    "RateLimitMiddleware.__call__": "It implements WSGI instead of ASGI.",
    "client_host": "It takes a WSGI environment instead of an ASGI scope.",
    "ServiceClient.requests": "requests has no asyncio API.",
    "ServiceClient.aiohttp": "aiohttp has no synchronous API.",
    "Client.__init__": "`connect` and `embedded` create clients.",
    "Backend.__init__": "The synchronous class wraps an asyncio backend, whereas the asyncio class is abstract.",
    "Watch.get": "A thread cannot limit its wait with asyncio.timeout.",
    "GossipMap.copy": "The loop can change the map while a thread iterates over it.",
    "Guard.__aenter__": "The class is the same in both APIs. Synchronous code uses it as a decorator.",
    "Guard.__aexit__": "See Guard.__aenter__.",
    "KeyBackend.id": "Only Quorate's own modules use it.",
    "KeyBackend.kept": "Only Quorate's own modules use it.",
    "LockHandle.on_lost": "Its callbacks would run on the background loop. A thread waits for `lost` instead.",
    **{f"{name}.__init__": "Applications get this object from a method and never construct it." for name in HANDLES},
}


def test_the_two_apis_differ_only_where_a_reason_is_given() -> None:
    assert [] == differences(quorate, sync, EXCEPTIONS)


@pytest.fixture(scope="module")
def objects() -> Iterator[dict[str, object]]:
    """Returns an object of each class that has handwritten methods. The client never connects."""
    backend, unused = sync.InMemoryBackend(), sync.connect("127.0.0.1:1")
    gossip, term = sync.Gossip("member", listen="127.0.0.1:0"), sync.Election("election", on=backend).campaign()
    gossip.__enter__()
    found = [
        backend, unused, unused.txn(), gossip, gossip.map("map"), gossip.set("set"), term, sync.Lock("lock", on=backend),
        sync.Queue("queue", on=backend), sync.RateLimiter("limiter", rate="1/s"), sync.ServiceClient("service", on=["127.0.0.1:1"]),
        sync.Election("election", on=backend), sync.ReadWriteLock("lock", on=backend),
        sync.DistributedRateLimiter("limiter", rate="1/s", on=backend),
    ]  # fmt: skip
    yield {type(each).__name__: each for each in found}
    gossip.__exit__(None, None, None)
    term.release()
    unused.close()


TESTED_BY_BEHAVIOR = {
    "OncePerPeriod.__call__": "test_once.py",
    "Backend.acquire": "test_contracts.py",
    "SqlBackend.acquire": "test_contracts.py",
    "RedisBackend.acquire": "test_contracts.py",
    "ZooKeeperBackend.acquire": "test_contracts.py",
    "Client.scan": "test_a_scan_passes_on_its_arguments",
    "RateLimiter.wait": "test_a_rate_limiter_passes_its_arguments_to_both_steps_of_a_wait",
    "RateLimitMiddleware.__init__": "test_wsgi_rate_limit.py",
    "ServiceClient.httpx": "test_service_transports.py",
    "ServiceClient.call": "test_a_call_of_a_service_passes_on_its_arguments",
}
FORWARDING = [
    name
    for name in handwritten(quorate, sync)
    if name not in EXCEPTIONS and name not in TESTED_BY_BEHAVIOR and name != "LeaderTerm.__init__"
]


@pytest.mark.parametrize("wrapper", FORWARDING)
def test_a_handwritten_wrapper_passes_on_every_argument(objects: dict, wrapper: str) -> None:
    backend, term = objects["InMemoryBackend"], objects["LeaderTerm"]
    translated = {
        "on": (backend, backend._inner),
        "owner": (term, term._inner),
        "endpoints": (iter(["a:1", "b:2"]), ["a:1", "b:2"]),
        "function": (print, ANY),
        "redis": (redis := Redis(host="127.0.0.1", port=1), redis),
        "database": ("sqlite:///locks.db", "sqlite:///locks.db"),
        "numbers": (iter([1, 2]), [1, 2]),
        "check": ("http://127.0.0.1:1", "http://127.0.0.1:1"),
    }
    name, _, member = wrapper.partition(".")
    if name == "claim_token":
        function, owner, member, translated = sync.claim_token, fencing, "claim", {}
    elif not member:
        function, owner, member = getattr(sync, name), {"connect": client, "embedded": embedded}[name], name
    else:
        function = getattr(sync, name) if member == "__init__" else getattr(objects[name], member)
        owner = getattr(quorate, name)

    assert [] == lost_arguments(function, owner, member, translated)


def test_a_rate_limiter_passes_its_arguments_to_both_steps_of_a_wait(objects: dict, monkeypatch: pytest.MonkeyPatch) -> None:
    assert ["timeout"] == lost_arguments(objects["RateLimiter"].wait, quorate.RateLimiter, "allow", {"timeout": (7, 7)})
    monkeypatch.setattr(quorate.RateLimiter, "allow", lambda *_: False)
    assert [] == lost_arguments(objects["RateLimiter"].wait, quorate.RateLimiter, "_wait_after_refusal", {"timeout": (7, 7)})


def test_a_scan_passes_on_its_arguments(objects: dict) -> None:
    assert [] == lost_arguments(objects["Client"].scan, quorate.Client, "_pages", {})


def test_a_call_of_a_service_passes_on_its_arguments(objects: dict) -> None:
    assert [] == lost_arguments(objects["ServiceClient"].call, quorate.ServiceClient, "call_held", {"function": (print, ANY)})
