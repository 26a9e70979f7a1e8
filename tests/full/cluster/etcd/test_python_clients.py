"""Keys, transactions, watches, leases and locks through aetcd (gRPC), etcd3gw (JSON) and Rust's client, on a real etcd and on our port."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator

import aetcd
import pytest

from tests.support.etcd.third_party import address, python_clients, python_with_rust_client
from tests.support.waiting import PATIENCE_S, until, wait_until

__all__ = ["address"]


@pytest.fixture
async def client(address: str) -> AsyncIterator[aetcd.Client]:
    host, port = address.split(":")
    async with aetcd.Client(host, int(port), timeout=PATIENCE_S, options={"grpc.enable_http_proxy": 0}) as client:
        yield client


@pytest.fixture
def gateway(address: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[object]:
    monkeypatch.setattr(sys, "path", [*sys.path, str(python_clients())])
    import etcd3gw

    host, port = address.split(":")
    gateway = etcd3gw.client(host, int(port), timeout=PATIENCE_S)  # It chooses the path of the API by asking /version.
    gateway.session.trust_env = False
    with gateway.session:
        yield gateway


async def test_aetcd_writes_reads_and_compares_keys(client: aetcd.Client) -> None:
    await client.put(b"fruit/a", b"apple")
    await client.put(b"fruit/b", b"banana")

    assert [False, True] == [await client.replace(b"fruit/a", old, b"apricot") for old in (b"avocado", b"apple")]
    assert [b"banana", b"apricot"] == [found.value for found in await client.get_prefix(b"fruit/", sort_order="descend")]
    assert 2 == (await client.delete_prefix(b"fruit/")).deleted
    assert await client.get(b"fruit/a") is None


async def test_aetcd_sees_a_key_expire_with_its_lease(client: aetcd.Client) -> None:
    watch = await client.watch_prefix(b"session/")
    lease = await client.lease(5)
    await client.put(b"session/1", b"open", lease=lease)
    assert (5, 5, [b"session/1"]) == ((await lease.refresh()).TTL, await lease.granted_ttl(), list(await lease.keys()))

    events = aiter(watch)
    async with asyncio.timeout(PATIENCE_S):
        assert ["PUT", "DELETE"] == [(await anext(events)).kind for _ in range(2)]
    await watch.cancel()
    assert -1 == await lease.remaining_ttl()


async def test_a_lock_of_aetcd_excludes_another_until_it_is_released(client: aetcd.Client) -> None:
    first, second = client.lock(b"door"), client.lock(b"door")
    assert await first.acquire()
    assert not await second.acquire(timeout=0)

    await first.release()

    await until(lambda: second.acquire(timeout=1), "the second holder has the lock")
    assert [False, True] == [await first.is_acquired(), await second.is_acquired()]


async def test_aetcd_finds_the_leader_among_the_members(client: aetcd.Client) -> None:
    status = await client.status()

    assert status.leader.id in [member.id async for member in client.members()]
    assert status.raft_term > 0 and status.raft_index > 0


def test_etcd3gw_writes_reads_and_compares_keys(gateway) -> None:
    assert [True, False] == [gateway.create("tree/a", value) for value in ("ash", "alder")]
    gateway.put("tree/b", "beech")

    assert [False, True] == [gateway.replace("tree/a", old, "aspen") for old in ("alder", "ash")]
    assert [b"beech", b"aspen"] == [value for value, _ in gateway.get_prefix("tree/", sort_order="descend")]
    assert gateway.delete_prefix("tree/")
    assert [] == gateway.get("tree/a")
    assert gateway.status()["leader"] in [member["ID"] for member in gateway.members()]


def test_etcd3gw_sees_a_key_deleted_with_its_lease(gateway) -> None:
    lease = gateway.lease(600)
    gateway.put("visit/1", "open", lease=lease)
    [(_, metadata)] = gateway.get("visit/1", metadata=True)
    assert (600, [b"visit/1"]) == (lease.refresh(), lease.keys())
    events, cancel = gateway.watch_prefix("visit/", start_revision=metadata["mod_revision"])

    lease.revoke()

    assert ["PUT", "DELETE"] == [next(events).get("type", "PUT") for _ in range(2)]
    cancel()


def test_a_lock_of_etcd3gw_excludes_another_until_it_expires(gateway) -> None:
    first, second = gateway.lock("gate", ttl=5), gateway.lock("gate", ttl=600)
    assert [True, False] == [first.acquire(), second.acquire()]

    wait_until(second.acquire, "the first holder's lease has expired")

    assert [False, True] == [first.is_acquired(), second.is_acquired()]


RUST_CLIENT = """
import asyncio, sys
from etcd_client import Client

async def main():
    async with Client([sys.argv[1]]).connect() as client:
        for size_bytes in map(int, sys.argv[2:]):
            await client.put(b"rust", bytes(size_bytes))
            print(len(await client.get(b"rust")))
        await client.delete(b"rust")
        print(await client.get(b"rust"))

asyncio.run(main())
"""


def test_the_rust_client_stores_values_of_any_size(address: str) -> None:
    sizes = [str(size_bytes) for size_bytes in (1_000, *range(65_515, 65_525), 100_000, 1_400_000)]
    command = [python_with_rust_client(), "-I", "-c", RUST_CLIENT, f"http://{address}", *sizes]

    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)

    assert [*sizes, "None"] == done.stdout.split(), done.stderr
