"""Our etcd port answers as a real etcd does: a short random run by each route, and the cases that random requests do not reach."""

import base64
from collections.abc import AsyncIterator, Iterator

import pytest

from tests.support.etcd.differential import Run
from tests.support.etcd.twins import NO_WATCH, ROUTES, Servers, Twins, TwinWatches, aligned_twins, require_same, running_servers
from tests.support.waiting import until

GRPC_ONLY = pytest.mark.parametrize("twins", ["grpc-follower"], indirect=True)
YEAR_S = 365 * 24 * 3600


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with running_servers(tmp_path_factory.mktemp("twins")) as servers:
        yield servers


@pytest.fixture(params=["grpc-follower", "json-leader"])
async def twins(request: pytest.FixtureRequest, servers: Servers) -> AsyncIterator[Twins]:
    async with aligned_twins(servers, request.param) as twins:
        yield twins


async def grant(twins: Twins, *leases: int) -> None:
    for lease in leases:
        await twins.call("LeaseGrant", {"ID": lease, "TTL": 3600})


async def wait_for_key_count(twins: Twins, name: bytes, count: int) -> None:
    """Waits until both servers have `count` keys in the queue of a lock or an election."""

    async def has_them() -> bool:
        responses = await twins.each("Range", {"key": name + b"/", "range_end": name + b"0"})
        return [count, count] == [int(response.get("count", 0)) for response in responses]

    await until(has_them, f"{count} keys under {name!r}")


def leader_key(response: dict) -> dict:
    leader = response["leader"]
    return {name: base64.b64decode(leader[name]) for name in ("name", "key")} | {name: int(leader[name]) for name in ("rev", "lease")}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(("twins", "seed", "round_count"), list(zip(ROUTES, range(4), (1, 2, 1, 1))), indirect=["twins"])
async def test_random_requests_get_the_same_responses_and_events(twins: Twins, seed: int, round_count: int) -> None:
    run = Run(twins, seed)

    await run.play(round_count)

    assert run.counts["events"] and run.counts["Txn"]


async def test_lease_ttls_and_unknown_leases_are_treated_alike(twins: Twins) -> None:
    for lease, ttl_s in enumerate([-5, 0, 1, 2, 3, YEAR_S, 9_000_000_001, (1 << 63) - 1], start=1):
        await twins.call("LeaseGrant", {"ID": lease, "TTL": ttl_s})
    for method in ("LeaseKeepAlive", "LeaseTimeToLive", "LeaseRevoke"):
        for lease in (0, -1, 99):
            await twins.call(method, {"ID": lease})
    await twins.call("Put", {"key": b"a", "lease": -1})

    chosen = await twins.each("LeaseGrant", {"TTL": 60})

    assert all(int(response.pop("ID")) > 0 for response in chosen)
    require_same("a lease whose id the server chooses", *chosen)


@GRPC_ONLY
async def test_one_stream_keeps_several_leases_alive(twins: Twins) -> None:
    await grant(twins, 1, 2)
    stream = twins.start("LeaseKeepAlive", {"ID": 1})
    for lease in (99, 2, 1):
        stream.send({"ID": lease})

    assert ["3600", None, "3600", "3600"] == [(await stream.receive()).get("TTL") for _ in range(4)]


@GRPC_ONLY
async def test_watch_ids_are_assigned_and_refused_alike(twins: Twins) -> None:
    watches = TwinWatches(twins)
    requests = [{"watch_id": 1}, {}, {}, {"watch_id": 2}, {"range_end": b"a"}, {"watch_id": -7}, {}]
    assert [1, 0, 2, NO_WATCH, NO_WATCH, -7, 3] == [await watches.create({"key": b"a"} | request) for request in requests]

    await watches.cancel(0)
    await watches.cancel(2)
    for log in watches.logs:
        log.stream.send({})

    assert [4, 2] == [await watches.create({"key": b"a"} | request) for request in ({}, {"watch_id": 2})]
    await twins.call("Put", {"key": b"a"})
    for watch_id in watches.requests:
        assert 1 == len(await watches.compare_events(watch_id, twins.revision))


@pytest.mark.full
@GRPC_ONLY
async def test_only_a_watch_that_allows_fragments_gets_a_large_revision_in_parts(twins: Twins) -> None:
    for key in (b"a", b"b", b"c"):
        await twins.call("Put", {"key": key, "value": key * 900_000})
    whole, in_parts = TwinWatches(twins), TwinWatches(twins)
    request = {"key": b"a", "range_end": b"d", "prev_kv": True}
    await whole.create(request)
    await in_parts.create(request | {"fragment": True})

    await twins.call("DeleteRange", {"key": b"a", "range_end": b"d"})

    assert [3, 3] == [len(await watches.compare_events(0, twins.revision)) for watches in (whole, in_parts)]
    assert [False, False, True, True] == [log.fragment_count > 0 for log in (*whole.logs, *in_parts.logs)]


@pytest.mark.full
async def test_requests_beyond_the_limits_and_with_odd_numbers_are_treated_alike(twins: Twins) -> None:
    await twins.call("Put", {"key": b"a", "value": b"v" * 1_600_000})
    await twins.call("Txn", {"success": [{"request_range": {"key": b"a"}}] * 513})
    await twins.call("Txn", {"compare": [{"key": b"a"}] * 513})
    for revision in (-1, 0, twins.compacted, (1 << 63) - 1):
        await twins.call("Compact", {"revision": revision})
    # etcd 3.4 accepts an unknown comparison and crashes on an unknown sort target. We refuse both, as later versions do for the second.
    for method, request in (("Txn", {"compare": [{"key": b"a", "result": 9}]}), ("Range", {"key": b"a", "sort_target": 9})):
        assert 3 == (await twins.ours.call(method, request))["code"]
    for field in ("limit", "revision", "min_mod_revision", "max_create_revision"):
        for number in (-(1 << 63), (1 << 63) - 2):
            await twins.call("Range", {"key": b"~", field: number})


async def test_a_lock_passes_to_its_waiters_in_order(twins: Twins) -> None:
    await grant(twins, 0xA, 0xB, 0xC, 0xD)
    await twins.call("Lock", {"name": b"door", "lease": 0xA})
    waiters = []
    for lease in (0xD, 0xC, 0xB):
        waiters.append(twins.start("Lock", {"name": b"door", "lease": lease}))
        await wait_for_key_count(twins, b"door", 1 + len(waiters))
    await twins.call("Range", {"key": b"door/", "range_end": b"door0"})

    await waiters[1].cancel()
    await wait_for_key_count(twins, b"door", 3)
    await twins.call("Unlock", {"key": b"door/a"})
    assert b"door/d" == base64.b64decode((await waiters[0].receive())["key"])
    await twins.call("LeaseRevoke", {"ID": 0xD})
    assert b"door/b" == base64.b64decode((await waiters[2].receive())["key"])

    # A holder can lock again. We then write its key again and etcd does not, so the revisions differ from here on.
    assert [b"door/b"] * 2 == [base64.b64decode(one["key"]) for one in await twins.each("Lock", {"name": b"door", "lease": 0xB})]


async def test_an_election_is_won_proclaimed_observed_and_resigned_alike(twins: Twins) -> None:
    await grant(twins, 1, 2)
    first = leader_key(await twins.call("Campaign", {"name": b"mayor", "lease": 1, "value": b"one"}))
    observer = twins.start("Observe", {"name": b"mayor"})
    await observer.receive()
    rival = twins.start("Campaign", {"name": b"mayor", "lease": 2, "value": b"two"})
    await wait_for_key_count(twins, b"mayor", 2)

    await twins.call("Proclaim", {"leader": first, "value": b"still one"})
    await observer.receive()
    # In etcd, the header of a campaign has the revision at which the call began, so only the leader keys are compared.
    assert [first] * 2 == [leader_key(one) for one in await twins.each("Campaign", {"name": b"mayor", "lease": 1, "value": b"one again"})]
    await observer.receive()
    await twins.call("Leader", {"name": b"mayor"})
    await twins.call("Resign", {"leader": first | {"rev": first["rev"] + 1}})
    await twins.call("Resign", {"leader": first})

    second = require_same("the second leader", *[leader_key(await stream.receive()) for stream in rival.streams])
    assert b"two" == base64.b64decode((await observer.receive())["kv"]["value"])
    await twins.call("Proclaim", {"leader": first, "value": b"too late"})
    await twins.call("Resign", {"leader": second})
    assert "election: no leader" == (await twins.call("Leader", {"name": b"mayor"}))["message"]


async def test_wrong_calls_of_the_other_services_fail_with_the_same_texts(twins: Twins) -> None:
    calls = [
        ("Lock", {"name": b"door", "lease": 99}),
        ("Unlock", {}),
        ("Unlock", {"key": b"door/63"}),
        ("Campaign", {"name": b"mayor", "lease": 99}),
        ("Proclaim", {}),
        ("Resign", {}),
        ("Authenticate", {"name": "nobody", "password": "secret"}),
    ]
    for method, request in calls:
        # etcd's Lock and Election services give every error the code Unknown. We keep the code that the error has elsewhere.
        require_same((method, request), *[one.get("message", one) for one in await twins.each(method, request)])
