"""The storage quota, on whole clusters in virtual time."""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing, contextmanager
from itertools import count
from random import Random
from types import NoneType

import pytest
from msgpack import packb

from quorate import Client, Compacted, Lock, Overloaded, Queue, Registration, Uncertain
from quorate.cluster.config.settings import LogConfig, StoreConfig
from quorate.cluster.kv_api import commands
from quorate.cluster.node.capacity import quota
from quorate.cluster.node.capacity.memory_limits import MemoryLimit
from quorate.cluster.node.capacity.quota import MIB
from quorate.cluster.replica.snapshotting import ReplicaSnapshots
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from quorate.transactions import detached
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.errors import RolledBack
from quorate.transactions.model.topics.operations import Join, Operation
from tests.deterministic.cluster.node.steps import do, is_quiet, postpone_freeing, restart
from tests.deterministic.transactions.sagas.service import Service, in_turn
from tests.support.waiting import until

VALUE = bytes(100_000)
PER_MIB = MIB / len(VALUE)


def set_quota(cluster: SimulatedCluster, *quotas_mib: int | None) -> None:
    for host, mib in zip(cluster.hosts.values(), quotas_mib, strict=True):
        host.config = host.config.model_copy(update={"store": StoreConfig(quota_mib=mib), "log": LogConfig(keep_mib=0)})


@contextmanager
def limited(*quotas_mib: int, **settings) -> Iterator[tuple[SimulatedCluster, Client]]:
    """A cluster with one node for each quota, and its client."""
    with SimulatedCluster(1, RunSettings(nodes=len(quotas_mib), timeout_ms=20_000, **settings)) as cluster:
        set_quota(cluster, *quotas_mib)
        cluster.start()
        assert cluster.run_until(lambda: is_quiet(cluster), 30 * SECOND)
        cluster.run_for(SECOND // 2)
        yield cluster, do(cluster, cluster.client("c1")[0].start())


def quota_of(cluster: SimulatedCluster) -> quota.Quota:
    return cluster.hosts[cluster.leader()].node.quota


async def until_refused(write, writers: int = 1) -> int:
    """Calls `write` with 0, 1, 2 and so on until the quota refuses it, and returns the number of writes."""
    numbers, written = count(), []

    async def writer() -> None:
        with pytest.raises(Overloaded, match="storage quota is exceeded") as refusal:
            while (number := next(numbers)) < 1_000:
                await write(number)
                written.append(number)
        assert refusal.value.is_over_quota and refusal.value.definite

    await asyncio.gather(*(writer() for _ in range(writers)))
    return len(written)


async def fill(client: Client, writers: int = 1) -> int:
    return await until_refused(lambda number: client.put(f"fill/{number:04}", VALUE), writers)


def coordinator(client: Client) -> Coordinator:
    rng = Random(1)
    return Coordinator(client, make_id=lambda size: rng.randbytes(size).hex(), service="shop")


@pytest.mark.full
@pytest.mark.parametrize("engine", [CONSENSUS[0], *(pytest.param(each, marks=pytest.mark.full) for each in CONSENSUS[1:])])
def test_concurrent_writes_stop_at_the_quota_and_resume_after_a_delete(engine: str) -> None:
    with limited(2, 2, 2, engine=engine) as (cluster, client):
        written = do(cluster, fill(client, writers=100))
        assert 2 * PER_MIB - 1 <= written <= 2 * PER_MIB + 1

        began_ns = cluster.loop.now_ns
        with pytest.raises(Overloaded):
            do(cluster, client.put("small", "1"))
        assert cluster.loop.now_ns - began_ns < SECOND, "the client does not retry until its deadline"
        assert do(cluster, client.get("small")) is None
        assert do(cluster, client.status()).is_over_quota

        assert 2 == do(cluster, client.delete_prefix("fill/", limit=2)).deleted
        assert do(cluster, client.put("small", "1")).revision
        assert not do(cluster, client.status()).is_over_quota


def test_the_quota_covers_all_groups_together_whoever_leads_them() -> None:
    with limited(1, 1, groups=2) as (cluster, client):
        for group, leader in ("default", "n1"), ("g1", "n2"), ("g2", "n2"):
            if cluster.leader(group) != leader:
                do(cluster, client.group(group).transfer_leadership(to=leader))
        do(cluster, client.put("opens the session", "1"))
        for number in range(5):
            do(cluster, client.group("g1").put(f"k{number}", VALUE))
        assert do(cluster, fill(client.group("g2"))) <= PER_MIB - 4
        assert cluster.run_until(cluster.has_converged, SECOND)
        with pytest.raises(Overloaded):
            do(cluster, client.put("small", "1"))


def test_the_smallest_quota_of_the_voters_holds_even_while_that_node_is_down() -> None:
    with limited(8, 0, 1) as (cluster, client):
        if cluster.leader() == "n3":
            do(cluster, client.transfer_leadership(to="n2"))
        cluster.hosts["n3"].crash(power_loss=False)
        cluster.run_for(SECOND)

        assert do(cluster, fill(client)) <= PER_MIB + 1
        with pytest.raises(Overloaded, match="the quota of n3 is 1 MiB"):
            do(cluster, client.put("small", "1"))

        do(cluster, client.remove_member("n3"))
        assert cluster.run_until(lambda: not quota_of(cluster).is_exceeded, 5 * SECOND)


@pytest.mark.full
def test_the_default_follows_the_memory_and_a_larger_store_still_opens(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quota, "DEFAULT_BYTES_MIN", MIB)
    with limited(0) as (cluster, client):
        for number in range(25):
            do(cluster, client.put(f"k{number:02}", VALUE))
        set_quota(cluster, None)
        cluster.hosts["n1"].memory_limits = [MemoryLimit(quota.PROCESS_BYTES + 4 * MIB, "cgroup limit")]
        restart(cluster)

        assert 25 == do(cluster, client.range(count_only=True)).total
        with pytest.raises(Overloaded, match="is 1 MiB"):
            do(cluster, client.put("small", "1"))
        do(cluster, client.delete_range("k", "k20"))
        assert do(cluster, client.put("small", "1")).revision


def test_history_is_trimmed_instead_of_refusing_overwrites() -> None:
    with limited(4, groups=1) as (cluster, client):
        for _ in range(3):
            do(cluster, client.group("g1").put("quiet", bytes(200_000)))
        peak_bytes = 0
        for _ in range(60):
            do(cluster, client.put("busy", VALUE))
            peak_bytes = max(peak_bytes, quota_of(cluster).used_bytes)

        assert MIB < peak_bytes <= 4 * MIB + quota.WORKING_BYTES_MIN * quota.IN_FLIGHT_SHARE
        with pytest.raises(Compacted):
            do(cluster, client.get("busy", revision=1))
        assert do(cluster, client.group("g1").get("quiet", revision=1))


@pytest.fixture
def small_log(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the bounds of the log follow a quota that is small enough for a quick test."""
    monkeypatch.setattr(quota, "WORKING_BYTES_MIN", MIB)
    monkeypatch.setattr(quota, "SEGMENT_SHARE", 1)


@pytest.mark.full
@pytest.mark.parametrize("groups", [0, 3])
def test_the_log_in_memory_stays_in_proportion_to_the_quota(small_log: None, groups: int) -> None:
    with limited(2, 2, groups=groups) as (cluster, client):
        names = ["default", *cluster.settings.group_names]
        peak_count = 0
        for number in range(60):
            do(cluster, client.group(names[number % len(names)]).put("key", VALUE))
            for host in cluster.hosts.values():
                logs = [host.node.groups[name].core.status for name in names]
                peak_count = max(peak_count, sum(log.last - log.first + 1 for log in logs))

        assert peak_count <= 2 * PER_MIB + 4 * len(names)


def test_writes_wait_while_no_snapshot_frees_the_log(small_log: None) -> None:
    async def overwrite(client: Client) -> None:
        for _ in range(30):
            await client.put("key", VALUE, timeout=1)

    with limited(2) as (cluster, client):
        with pytest.MonkeyPatch.context() as patch, pytest.raises(Overloaded, match="is freeing memory") as refusal:
            patch.setattr(ReplicaSnapshots, "take_soon", lambda snapshots: None)
            do(cluster, overwrite(client))
        assert not refusal.value.is_over_quota
        assert do(cluster, client.put("key", VALUE)).revision


def test_a_machine_that_reports_no_size_counts_with_its_snapshot(small_log: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.protocols.core.machine.MeasuredMachine", NoneType)
    with limited(2) as (cluster, client):
        assert do(cluster, fill(client)) <= 3 * PER_MIB
        do(cluster, client.compact(do(cluster, client.delete_prefix("fill/")).revision))

        assert cluster.run_until(lambda: not quota_of(cluster).is_exceeded, 20 * SECOND)


@pytest.mark.full
def test_locks_and_queue_workers_continue_in_a_bounded_reserve() -> None:
    async def work(client: Client) -> None:
        queue = Queue("jobs", on=client)
        stored = await until_refused(lambda number: queue.put(bytes(20_000)))
        async with Lock("lock", on=client), Lock("delayed", on=client, delay=1), Registration("billing", address="a:1", on=client):
            pass
        lease = await client.lease(ttl=60)
        with pytest.raises(Overloaded):
            await client.put("alone", "1", lease=lease)
        leased = await until_refused(lambda number: client.transaction([], [commands.put(f"l{number}", bytes(10_000), lease=lease.id)]))
        assert 0 < leased <= MIB * quota.RESERVE_SHARE / 10_000 + 1
        await lease.revoke()

        with pytest.raises(LookupError):
            async with await queue.get():
                raise LookupError
        for _ in range(stored):
            async with await queue.get():
                pass
        await queue.put("there is room again")

    with limited(1) as (cluster, client):
        do(cluster, work(client))


def test_consumers_free_the_memory_of_topics() -> None:
    async def work(client: Client) -> None:
        async with coordinator(client) as tx:
            sent = await until_refused(lambda number: tx.send("orders", VALUE))
            assert sent <= 2 * PER_MIB + 1
            with pytest.raises(Overloaded):
                await client.put("small", "1")

            topics = tx._messages.opened()
            joining, sending = topics.write(Join("orders", "billing")), tx.send("orders", "refused")
            joined, refused = await asyncio.gather(joining, sending, return_exceptions=True)
            assert ((0, 1), Overloaded) == (joined.row, type(refused)), "a refused operation does not fail those of its batch"

            async with aclosing(tx.messages("orders", group="billing")) as messages:
                for _ in range(sent):
                    await (await anext(messages)).ack()
            await asyncio.sleep(1)
            assert await fill(client) >= 2 * PER_MIB - 1

    with limited(2) as (cluster, client):
        do(cluster, work(client))
        cluster.run_for(SECOND)
        topic = next(cluster.replicas("_topics")).machine.topics["orders"]
        assert (0, 100_000) == (len(topic.messages), topic.kept_count)


def test_trimming_does_not_undo_a_concurrent_change_of_retention() -> None:
    async def consume(client: Client) -> None:
        async with coordinator(client) as tx, aclosing(tx.messages("orders", group="billing")) as messages:
            await tx.send("orders", "consumed")
            await (await anext(messages)).ack()

    with limited(2) as (cluster, client):
        do(cluster, consume(client))
        node = cluster.hosts["n1"].node
        replica = node.replica("_topics")
        cluster.hosts["n1"].process.spawn(replica.propose(stamped(0, packb([(Operation.KEEP, "orders", 10**9, 7, MIB)])), timeout=5))
        trimming = cluster.hosts["n1"].process.spawn(node.service_of("_topics").trim_history(replica, 0))
        assert cluster.run_until(trimming.done, SECOND)

        topic = replica.machine.topics["orders"]
        assert (0, 7) == (len(topic.messages), topic.kept_count)


def test_a_transaction_in_progress_finishes_and_a_new_one_is_refused() -> None:
    async def work(client: Client) -> None:
        tx, done = coordinator(client), []

        @tx.action
        async def reserve(argument: str) -> None:
            done.append(argument)

        @reserve.cancel
        async def release(argument: str) -> None:
            done.remove(argument)

        async with tx:
            async with tx.begin():
                await reserve("first")
                with detached():
                    await fill(client)
                await reserve("second")
            with pytest.raises((Overloaded, RolledBack), match="storage quota"):
                async with tx.begin():
                    await reserve("third")
            assert ["first", "second"] == done

    with limited(1) as (cluster, client):
        do(cluster, work(client))


def test_large_arguments_of_a_transaction_in_progress_are_bounded_by_the_reserve() -> None:
    async def work(client: Client) -> None:
        tx, done = coordinator(client), []

        @tx.action
        async def reserve(argument: bytes) -> None:
            done.append(argument)

        @reserve.cancel
        async def release(argument: bytes) -> None:
            done.remove(argument)

        async with tx:
            with pytest.raises(Overloaded, match="storage quota"):
                async with tx.begin():
                    await reserve(b"first")
                    with detached():
                        await fill(client)
                    for _ in range(10):
                        await reserve(bytes(20_000))
                        count = len(done)
            assert count > 2, "the reserve takes some"
            assert [] == done

    with limited(1) as (cluster, client):
        do(cluster, work(client))


def test_a_refusal_after_an_attempt_without_an_answer_is_not_definite() -> None:
    with limited(1) as (cluster, client):
        tx = do(cluster, coordinator(client).__aenter__())
        do(cluster, tx.send("orders", "connects"))
        do(cluster, fill(client))
        do(cluster, client.delete_prefix("fill/", limit=1))
        replica = next(cluster.replicas("_topics"))

        def lose_the_answer() -> None:
            replica.applier.fail_proposals_until(2**64, "the answer is lost")

        propose = replica.core.propose
        with pytest.MonkeyPatch.context() as patch, pytest.raises(Uncertain, match="storage quota"):
            patch.setattr(type(replica.core), "propose", lambda core, *args: (propose.__func__(core, *args), lose_the_answer()))
            do(cluster, tx.send("orders", 2 * VALUE))


def test_producers_with_job_ids_leave_the_reserve_to_workers() -> None:
    async def work(client: Client) -> None:
        queue = Queue("jobs", on=client)
        stored = await until_refused(lambda number: queue.put(bytes(20_000), id=f"job-{number}"))
        assert stored <= MIB / 20_000
        async with await queue.get():
            pass

    with limited(1) as (cluster, client):
        do(cluster, work(client))


def test_locks_and_queue_workers_continue_in_a_store_that_is_far_above_its_quota() -> None:
    async def work(client: Client) -> None:
        lease = await client.lease(ttl=60)
        leased = await until_refused(lambda number: client.transaction([], [commands.put(f"l{number}", bytes(10_000), lease=lease.id)]))
        assert 0 < leased <= MIB * quota.RESERVE_SHARE / 10_000 + 1
        await lease.revoke()
        async with Lock("lock", on=client):
            for _ in range(20):
                async with await Queue("jobs", on=client).get():
                    pass
        await client.put("there is room", "again")

    with limited(0) as (cluster, client):
        for _ in range(20):
            do(cluster, Queue("jobs", on=client).put(VALUE))
        set_quota(cluster, 1)
        restart(cluster)
        assert do(cluster, client.status()).is_over_quota
        do(cluster, work(client))


def test_a_write_that_overshoots_the_quota_does_not_use_up_the_reserve() -> None:
    with limited(1) as (cluster, client):
        for value in VALUE, 5 * VALUE:
            do(cluster, client.delete_prefix("fill/"))
            do(cluster, until_refused(lambda number, value=value: client.put(f"fill/{number}", value)))

            assert do(cluster, client.propose(commands.encode(commands.lease_grant(60_000)), timeout=5))


def test_a_distributed_transaction_that_only_deletes_keys_commits_above_the_quota() -> None:
    async def work(client: Client) -> None:
        tx = coordinator(client)
        keys, others = tx.keys("default"), tx.keys("g1")
        await client.group("g1").put("index", "1")
        await fill(client)
        async with tx:
            with pytest.raises(RolledBack, match="storage quota"):
                async with tx.begin():
                    await others.delete("index")
                    await keys.put("new", "1")
            assert await client.group("g1").get("index")
            async with tx.begin():
                await others.delete("index")
                await keys.delete_range(prefix="fill/")
        assert await client.group("g1").get("index") is None
        await client.put("there is room", "again")

    with limited(1, groups=1) as (cluster, client):
        do(cluster, work(client))


def test_a_large_deletion_stays_readable_for_a_while_although_it_exceeds_the_share_of_the_history(monkeypatch) -> None:
    monkeypatch.setattr(quota, "DELETION_GRACE_MS", 4_000)
    with limited(4) as (cluster, client):
        for number in range(25):
            revision = do(cluster, client.put(f"fill/{number}", VALUE)).revision
        cluster.run_for(2 * SECOND)
        do(cluster, client.delete_prefix("fill/"))
        cluster.run_for(3 * SECOND)
        assert 25 == do(cluster, client.range(prefix="fill/", revision=revision, count_only=True)).total

        cluster.run_for(4 * SECOND)

        assert quota_of(cluster).used_bytes < MIB


def test_a_write_to_a_full_store_succeeds_after_a_deletion_that_is_still_being_freed() -> None:
    with limited(2) as (cluster, client):
        do(cluster, fill(client))
        postpone_freeing(cluster, 2)
        do(cluster, client.delete_prefix("fill/"))

        assert do(cluster, client.put("there is room", "again")).revision


def test_the_quota_neither_trims_nor_forgets_a_deletion_that_is_still_being_freed() -> None:
    with limited(5) as (cluster, client):
        for number in range(15):
            revision = do(cluster, client.put(f"fill/{number}", VALUE)).revision
        cluster.run_for(2 * SECOND)
        postpone_freeing(cluster, 3)
        do(cluster, client.delete_prefix("fill/"))
        for _ in range(6):
            do(cluster, client.put("other", VALUE))
        cluster.run_for(2 * SECOND)
        assert quota_of(cluster).status()["data_bytes"] > MIB
        assert 15 == do(cluster, client.range(prefix="fill/", revision=revision, count_only=True)).total

        assert cluster.run_until(lambda: not next(cluster.replicas()).machine.store.deletions, 2 * SECOND)
        assert quota_of(cluster).status()["data_bytes"] < MIB


def test_runs_of_durable_sagas_finish_in_a_full_store_without_using_the_reserve_of_locks() -> None:
    async def work(client: Client) -> None:
        service = Service(client)
        service.step = lambda _: asyncio.sleep(0, bytes(60_000))
        function = in_turn(lambda _: service.book(), lambda saga: saga.wait("go"), lambda _: service.book(), lambda _: service.ship(0))
        async with service.coordinator:
            runs = [await service.start(in_turn(function, lambda _: asyncio.sleep(0)), str(id)) for id in range(6)]
            await until_refused(lambda number: client.put(f"k{number}", VALUE))
            async with Lock("before", on=client), service.coordinator.run_sagas():
                for run in runs:
                    await until(lambda run=run: has_two_steps(run))
                async with Lock("beside the runs", on=client):
                    pass
                for run in runs:
                    await run.signal("go")
                    await run.result(timeout=10)

    async def has_two_steps(run) -> bool:
        return len((await run.status()).steps) == 2

    with limited(1) as (cluster, client):
        do(cluster, work(client))
