"""Synchronous queues, rate limiters, discovery, gossip and DNS. The contract suites cover the guarantees that both APIs share."""

import threading
from collections.abc import Iterator

import dns.message
import dns.query
import pytest

from quorate.sync import (
    BadRequest,
    Client,
    DistributedRateLimiter,
    DnsServer,
    Gossip,
    Guard,
    InMemoryBackend,
    Instance,
    Queue,
    RateLimited,
    RateLimiter,
    Registration,
    ServiceClient,
)
from tests.support.sync.threads import client, in_threads, name, started
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["client", "name"]


def test_a_full_queue_blocks_its_producer_until_a_worker_iterates_over_it() -> None:
    queue, done = Queue("mail", on=InMemoryBackend(), maxsize=1), []
    producing = started(lambda: [queue.put(letter) for letter in "abc"])
    for job in queue:
        with job:
            done.append(job.value)
        if len(done) == 3:
            break

    assert ([b"a", b"b", b"c"], 3) == (done, len(producing.result(PATIENCE_S)))


@pytest.mark.parametrize("method", ["revive", "drop"])
def test_a_lazy_selection_of_dead_letters_is_evaluated_in_the_calling_thread(method: str) -> None:
    (queue := Queue("mail", on=InMemoryBackend(), max_attempts=1)).put("letter")
    with pytest.raises(ValueError), queue.get():
        raise ValueError

    def numbers() -> Iterator[int]:
        yield from (letter.number for letter in wait_until(queue.dead_letters))

    assert 1 == getattr(queue, method)(numbers())


@pytest.mark.parametrize("kind", ["local", "owner", "strict"])
def test_threads_that_share_a_limiter_are_admitted_up_to_its_burst(client: Client, name: str, kind: str) -> None:
    if kind == "local":
        limiter = RateLimiter(name, rate="5/day", burst=5)
    else:
        limiter = DistributedRateLimiter(name, rate="5/day", on=client, mode=kind, timeout=PATIENCE_S)

    assert 5 == sum(in_threads(16, lambda: limiter.take("user").allowed))
    with pytest.raises(RateLimited):
        limiter.wait("user", timeout=0.01)


def test_a_decorated_function_waits_for_its_limiter_and_a_guard_does_not() -> None:
    limiter = RateLimiter("", rate="100/s", burst=1)
    assert [3, 3, 3] == in_threads(3, limiter(lambda: 3))

    guarded = Guard("billing", rate=RateLimiter("billing", rate="1/day", burst=1))(lambda: 3)
    assert 3 == guarded()
    with pytest.raises(RateLimited):
        guarded()


def test_a_service_is_called_in_the_calling_thread_and_retried_on_another_instance(client: Client, name: str) -> None:
    calls = []

    def call(instance: Instance) -> str:
        calls.append((instance.address, threading.current_thread()))
        if len(calls) == 1:
            raise ConnectionRefusedError
        return client.get(name).text

    client.put(name, "reply")
    service = ServiceClient(name, on=client)
    with Registration(name, address="127.0.0.1:1", on=client), Registration(name, address="127.0.0.1:2", on=client):
        wait_until(lambda: len(service.instances()) == 2)
        assert "reply" == service.call(call, idempotent=True)

    assert {(f"127.0.0.1:{port}", threading.current_thread()) for port in (1, 2)} == set(calls)
    wait_until(lambda: not service.instances())


def test_a_health_check_can_block_and_call_quorate(client: Client, name: str) -> None:
    service = ServiceClient(name, on=client)
    with Registration(name, address="127.0.0.1:1", on=client, check=lambda: client.get(name) is not None, check_every=0.01) as registered:
        assert not service.instances()
        client.put(name, "ready")
        wait_until(service.instances)
        assert registered.is_healthy
        client.delete(name)
        wait_until(lambda: not service.instances())


def test_the_dns_server_answers_for_a_registered_service(client: Client) -> None:
    with DnsServer("quorate", listen="127.0.0.1:0", on=client) as server, Registration("billing", address="127.0.0.9:80", on=client):
        question, port = dns.message.make_query("billing.quorate", "A"), int(server.address.rpartition(":")[2])
        [records] = wait_until(lambda: dns.query.udp(question, "127.0.0.1", PATIENCE_S, port).answer)

    assert ["127.0.0.9"] == [record.address for record in records]


def test_gossip_members_share_their_tags_and_data() -> None:
    first = Gossip("first", listen="127.0.0.1:0")
    with pytest.raises(BadRequest, match="use `with Gossip"):
        first.map("settings")
    with first, Gossip("second", listen="127.0.0.1:0", join=[first.address], tags={"billing": "127.0.0.1:1"}) as second:
        second.map("settings")["color"] = "red"
        second.set("seen").add("a")
        in_threads(8, lambda: first.counter("visits").add(1))

        wait_until(lambda: {"color": "red"} == first.map("settings").copy() and "a" in first.set("seen"))
        wait_until(lambda: second.counter("visits").value == 8)
        assert {"first", "second"} == set(first.members)
        assert ["127.0.0.1:1"] == [instance.address for instance in ServiceClient("billing", on=first).instances()]
        assert {"a", "b"} == first.set("seen") | {"b"}
        assert "red" == first.map("settings").pop("color")
        with pytest.raises(KeyError):
            first.map("settings")["color"]


def test_a_with_block_consumes_one_unit_of_its_limiter(client: Client, name: str) -> None:
    for limiter in RateLimiter(name, rate="1/day", burst=1), DistributedRateLimiter(name, rate="1/day", on=client, timeout=PATIENCE_S):
        with limiter:
            assert not limiter.take()
