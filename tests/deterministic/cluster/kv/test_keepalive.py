"""Leases kept alive: renewed in the leader's memory, confirmed by a barrier, and never after the log has ended them."""

from pathlib import Path

import pytest

from quorate.cluster.kv.forwarding import renew_grants
from quorate.cluster.kv.keyvalue_rpc import RETRIES_PER_STEP, KeepAlives
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN
from quorate.errors import LeaseNotFound, NotLeader, QuorateError, Unavailable
from quorate.protocols.core import Entry, Kind
from tests.deterministic.cluster.kv.serving import Client, Served

LEASE, TTL_MS = CHOSEN_LEASE_ID_MIN, 5_000


@pytest.fixture
async def served(tmp_path: Path) -> Served:
    """A leader that knows one lease."""
    made = await Served(tmp_path).begin()
    await made.do(commands.lease_grant(TTL_MS, id=LEASE), commands.put(b"mine", b"x", lease=LEASE))
    made.world.pass_time()
    return made


@pytest.fixture
def keep_alives(served: Served) -> KeepAlives:
    return KeepAlives(served.world.replica, served.world.clock)


def expiries(served: Served) -> list[bytes]:
    """Commands that this leader proposed by itself."""
    return [command for command, _ in served.world.core.all("propose") if isinstance(command, bytes)]


async def expired(served: Served) -> None:
    """Commits the proposed expiry."""
    [command] = expiries(served)
    await served.world.commit(Entry(served.world.core.commit + 1, served.world.core.term, 0, Kind.COMMAND, command))


async def test_expiry_is_proposed_only_for_a_lease_that_is_not_kept_alive(served: Served, keep_alives: KeepAlives) -> None:
    client = Client()
    for id in range(3):
        served.world.pass_time(TTL_MS - 1_000)
        keep_alives.keep_alive(client.connection, id, LEASE)
        await served.barrier()
    client.take()

    assert {0: TTL_MS, 1: TTL_MS, 2: TTL_MS} == client.replies
    assert [] == expiries(served)

    served.world.pass_time(TTL_MS)

    assert 1 == len(expiries(served))


async def test_a_renewal_is_not_confirmed_before_the_read_barrier(served: Served, keep_alives: KeepAlives) -> None:
    client = Client()
    keep_alives.keep_alive(client.connection, 1, LEASE)
    await served.world.turn()
    client.take()

    assert {} == client.replies


async def test_a_deposed_leader_renews_nothing(served: Served, keep_alives: KeepAlives) -> None:
    """Its successor may have ended the lease already: the barrier fails, and the client gets no confirmation."""
    client = Client()
    keep_alives.keep_alive(client.connection, 1, LEASE)
    await served.no_barrier()
    client.take()

    assert isinstance(client.errors[1], NotLeader)


async def test_a_follower_or_a_lagging_leader_renews_no_lease(served: Served, keep_alives: KeepAlives) -> None:
    for leader, term in (("n2", 1), ("n1", 2)):
        served.world.core.leader, served.world.core.term = leader, term
        with pytest.raises(NotLeader):
            keep_alives.keep_alive(Client().connection, 1, LEASE)


async def test_a_keep_alive_waits_for_a_proposed_expiry_to_commit(served: Served, keep_alives: KeepAlives) -> None:
    client = Client()
    served.world.pass_time(TTL_MS)
    keep_alives.keep_alive(client.connection, 1, LEASE)
    await served.barrier()
    client.take()

    assert {} == client.replies and {} == client.errors

    await expired(served)
    await served.barrier()
    client.take()

    assert isinstance(client.errors[1], LeaseNotFound)


async def test_a_waiting_keep_alive_is_answered_on_a_leader_change_or_a_disk_failure(tmp_path: Path) -> None:
    errors: list[QuorateError] = []
    for number in (1, 2):
        served = await Served(tmp_path / str(number)).begin()
        await served.do(commands.lease_grant(TTL_MS, id=LEASE))
        served.world.pass_time()
        keep_alives, client = KeepAlives(served.world.replica, served.world.clock), Client()
        served.world.pass_time(TTL_MS)
        keep_alives.keep_alive(client.connection, 1, LEASE)
        if number == 1:
            served.world.core.leader = "n2"
            await served.do(commands.put(b"k", b"v"))
        else:
            served.world.replica.fail(OSError("the disk is gone"))
        await served.world.turn()
        client.take()
        errors.append(client.errors[1])

    assert [NotLeader, Unavailable] == [type(error) for error in errors]


async def test_an_unknown_lease_is_not_found(served: Served, keep_alives: KeepAlives) -> None:
    client = Client()
    keep_alives.keep_alive(client.connection, 1, LEASE + 1)
    await served.barrier()
    client.take()

    assert isinstance(client.errors[1], LeaseNotFound)


async def test_a_change_of_leader_only_lengthens_a_lease(served: Served, keep_alives: KeepAlives) -> None:
    served.world.pass_time(TTL_MS - 100)
    served.world.core.term = 2
    await served.world.commit(Entry(served.world.core.commit + 1, 2, 0, Kind.NOOP, b""))
    served.world.pass_time(TTL_MS - 100)

    assert [] == expiries(served)
    assert 1 == len(served.machine.leases)


async def test_a_forward_clock_jump_shortens_a_lease_by_at_most_the_jump(served: Served, keep_alives: KeepAlives) -> None:
    """The documented bound: a lease relies on the leader's clock, and a jump of it counts as time."""
    client = Client()
    keep_alives.keep_alive(client.connection, 1, LEASE)
    served.world.clock.jump_ms(-60_000)
    served.world.pass_time(TTL_MS)

    assert [] == expiries(served), "a clock that is set back extends the lease"

    served.world.pass_time(60_000)

    assert 1 == len(expiries(served))


async def test_the_time_that_a_renewal_waits_for_its_barrier_does_not_count(served: Served, keep_alives: KeepAlives) -> None:
    keep_alives.keep_alive(Client().connection, 1, LEASE)
    served.world.clock.pass_ms(TTL_MS)
    await served.barrier()
    served.world.pass_time(TTL_MS - 1_000)

    assert [] == expiries(served)


@pytest.mark.interpreted("patches Scheduler.add")
async def test_waiting_renewals_are_retried_in_steps(served: Served, keep_alives: KeepAlives, monkeypatch: pytest.MonkeyPatch) -> None:
    client, jobs, counts = Client(), [], []
    served.world.pass_time(TTL_MS)
    for id in range(2 * RETRIES_PER_STEP):
        keep_alives.keep_alive(client.connection, id, LEASE)
    monkeypatch.setattr(served.world.replica.scheduler, "add", lambda job, owner: jobs.append(job))
    served.world.replica.fail(OSError("the disk is gone"))
    for job in jobs:
        job()
        client.take()
        counts.append(len(client.errors))

    assert [RETRIES_PER_STEP, 2 * RETRIES_PER_STEP] == counts


@pytest.mark.parametrize("still_leads", [True, False])
async def test_only_the_leader_that_renewed_a_lease_confirms_it_without_waiting_for_the_log(served, keep_alives, still_leads):
    client, core = Client(), served.world.core
    keep_alives.keep_alive(client.connection, 1, LEASE)
    core.commit += 1  # The barrier covers an entry that has not been applied.
    core.term += not still_leads
    await served.barrier()
    client.take()

    assert ({1: TTL_MS} if still_leads else {}) == client.replies


async def test_ordinary_writes_do_not_retry_a_waiting_renewal(served, keep_alives, monkeypatch):
    retries = []
    await served.do(commands.put(b"k", b""))
    served.world.pass_time(TTL_MS)
    keep_alives.keep_alive(Client().connection, 1, LEASE)
    monkeypatch.setattr(keep_alives, "keep_alive", lambda *request: retries.append(request))
    await served.do(commands.put(b"k", b""))
    await served.world.turn()
    assert [] == retries

    await expired(served)
    await served.world.turn()
    assert 1 == len(retries)


async def test_a_confirmation_does_not_wait_for_a_turn_of_its_connection(served, keep_alives, monkeypatch):
    client = Client()
    monkeypatch.setattr(client.connection, "in_turn", lambda answer, requests: None)
    keep_alives.keep_alive(client.connection, 1, LEASE)
    await served.barrier()
    client.take()

    assert {1: TTL_MS} == client.replies


@pytest.mark.parametrize("renewal", ["single", "idle", "batch", "unknown lease"])
async def test_a_barrier_that_passes_through_the_next_leader_confirms_nothing(served, keep_alives, renewal):
    client, world = Client(), served.world
    if renewal == "batch":
        renew_grants(world.replica, world.clock, [(LEASE, served.machine.leases.get(LEASE).granted)], False, client.connection, 1)
    else:
        keep_alives.keep_alive(client.connection, 1, LEASE + (renewal == "unknown lease"), is_idle=renewal == "idle")
    world.core.leader, world.core.term = "n2", 2
    await served.do(commands.lease_grant(TTL_MS, id=LEASE + 1))
    await served.barrier()
    client.take()

    assert ({}, NotLeader) == (client.replies, type(client.errors[1]))
