"""Transactions over keys of several groups: what a block sees, and what others see of it. Real nodes in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from random import Random

import pytest

from quorate.cluster.client import Client
from quorate.cluster.kv_api.results import KeyChanged
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions import detached
from quorate.transactions.application.api.coordinator import Coordinator
from quorate.transactions.application.core.current import current
from quorate.transactions.application.core.keys import GroupKeys
from quorate.transactions.model.errors import Closed, NoTransaction, Outcome, RolledBack
from quorate.transactions.model.records import GROUP


class Program:
    """A process with a Coordinator and the keys of two groups."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        self.cluster = cluster
        self.client: Client
        self.client, self.process = cluster.client(name)
        rng = Random(name)
        self.tx = Coordinator(self.client, make_id=lambda size: rng.randbytes(size).hex())
        self.orders, self.stock = self.tx.keys("g1"), self.tx.keys("g2")

    def run[T](self, work: Callable[[Program], Awaitable[T]]) -> T:
        async def entered() -> T:
            async with self.tx:
                return await work(self)

        task = self.process.spawn(entered())
        assert self.cluster.run_until(task.done, 60 * SECOND), "it has no end"
        return task.result()


def all_led(cluster: SimulatedCluster) -> bool:
    return all(cluster.leader(group) is not None for group in (*cluster.groups, GROUP))


@pytest.fixture(scope="module")
def cluster() -> Iterator[SimulatedCluster]:
    with quiet_cluster(1, RunSettings(groups=2)) as cluster:
        assert cluster.run_until(lambda: all_led(cluster), 10 * SECOND)
        yield cluster


@pytest.fixture
def program(cluster: SimulatedCluster, request: pytest.FixtureRequest) -> Program:
    return Program(cluster, request.node.name)


def test_all_groups_are_written_or_none(program: Program) -> None:
    async def work(program: Program) -> None:
        async with program.tx.begin() as deal:
            await program.orders.put("all", "1")
            await program.stock.put("all", "2")
            assert await program.client.group("g1").get("all") is None
        assert Outcome.COMMITTED == deal.outcome
        with pytest.raises(LookupError) as error:
            async with program.tx.begin():
                await program.orders.delete("all")
                await program.stock.put("all", "3")
                raise LookupError("no such customer")
        assert "rolled back" in error.value.__notes__[0]

        values = [await program.client.group(group).get("all") for group in ("g1", "g2")]
        assert ["1", "2"] == [item and item.text for item in values]

    program.run(work)


def test_a_block_sees_its_own_writes_and_has_repeatable_reads(program: Program) -> None:
    async def work(program: Program) -> None:
        plain = program.client.group("g1")
        for number in range(5):
            await plain.put(f"own/{number}", "old")
        with pytest.raises(RolledBack) as error:
            async with program.tx.begin():
                assert "old" == (await program.orders.get("own/0")).text
                with detached():
                    await plain.put("own/0", "changed by others")
                assert "old" == (await program.orders.get("own/0")).text, "as before"
                await program.orders.put("own/0", "mine")
                assert "mine" == (await program.orders.get("own/0")).text
                await program.orders.delete("own/1")
                await program.orders.put("own/9", "mine")
                assert await program.orders.get("own/1") is None
                with_mine = await program.orders.range(prefix="own/2", limit=0)
                assert [b"own/2"] == [item.key for item in with_mine.items]
        assert isinstance(error.value.__cause__, KeyChanged)
        assert "since this transaction read it; retry the transaction" in str(error.value)

    program.run(work)


def test_range_reads_include_the_writes_of_the_block(program: Program) -> None:
    async def work(program: Program) -> list[object]:
        plain = program.client.group("g1")
        for number in range(6):
            await plain.put(f"range/{number}", "old")
        found: list[object] = []
        async with program.tx.begin():
            orders = program.orders
            await orders.delete("range/1")
            await orders.put("range/25", "new")
            for limit, descending in (2, False), (2, True), (0, False):
                result = await orders.range(prefix="range/", limit=limit, descending=descending)
                found.append(([item.key[6:].decode() for item in result.items], result.more))
            found.append(await orders.delete_range(prefix="range/"))
            found.append(len((await orders.range(prefix="range/")).items))
            await orders.put("range/7", "last")
        found.append([item.key[6:].decode() for item in (await plain.range(prefix="range/")).items])
        return found

    expected = [(["0", "2"], True), (["5", "4"], True), (["0", "2", "25", "3", "4", "5"], False), 6, 0, ["7"]]
    assert expected == program.run(work)


def test_a_phantom_key_in_a_read_range_fails_the_commit(program: Program) -> None:
    async def work(program: Program) -> list[Outcome]:
        outcomes = []
        for added in "phantom/5", "phantom/9":
            deal = program.tx.begin()
            try:
                async with deal:
                    found = await program.orders.range(prefix="phantom/", limit=1)
                    await program.orders.put(f"phantom/{len(found.items)}", "")
                    with detached():
                        await program.client.group("g1").put(added, "")
            except RolledBack:
                pass
            outcomes.append(deal.outcome)
            await program.client.group("g1").put("phantom/1", "")
            await program.client.group("g1").put("phantom/2", "")
        return outcomes

    assert [Outcome.ROLLED_BACK, Outcome.COMMITTED] == program.run(work), "the second is behind what was read"


def test_two_concurrent_increments_both_count_or_one_is_refused(program: Program) -> None:
    async def work(program: Program) -> tuple[int, int]:
        done = 0

        async def increment() -> None:
            nonlocal done
            for _ in range(10):
                try:
                    async with program.tx.begin():
                        for keys in program.orders, program.stock:
                            item = await keys.get("count")
                            await keys.put("count", str(int(item.text if item else 0) + 1))
                    done += 1
                except RolledBack:
                    await asyncio.sleep(0.01)

        await asyncio.gather(*(increment() for _ in range(5)))
        one, two = [await program.client.group(group).get("count") for group in ("g1", "g2")]
        assert one is not None and two is not None and one.text == two.text
        return done, int(one.text)

    done, counted = program.run(work)
    assert done == counted
    assert done >= 10


def test_conditions_and_leases_work_in_a_transaction(program: Program) -> None:
    async def work(program: Program) -> None:
        plain = program.client.group("g1")
        async with plain.lease(ttl=10) as lease:
            async with program.tx.begin():
                assert await program.orders.compare_and_swap("if/a", expected=None, value="1")
                assert not await program.orders.compare_and_swap("if/a", expected="2", value="3")
                await program.orders.put("if/b", "2", lease=lease)
            item = await plain.get("if/b")
            assert item is not None and item.lease == lease.id
            async with program.tx.begin():
                assert await program.orders.compare_and_swap("if/b", expected=item.mod_revision, value="4")
                await program.orders.put("if/b", "5", keep_lease=True)
        assert [b"if/a", b"if/b"] == [item.key for item in (await plain.range(prefix="if/")).items], (
            "a swap detaches the key from its lease"
        )

    program.run(work)


def test_keys_outside_of_a_transaction_are_refused(program: Program) -> None:
    async def work(program: Program) -> None:
        with pytest.raises(NoTransaction):
            await program.orders.put("x", "1")

    program.run(work)


def test_a_transaction_needs_one_task_for_its_commit_and_two_for_each_group(program: Program, monkeypatch: pytest.MonkeyPatch) -> None:
    async def write() -> None:
        async with program.tx.begin():
            await program.orders.put("cheap", "1")
            await program.stock.put("cheap", "1")

    def counting[T](name: str, function: Callable[..., T]) -> Callable[..., T]:
        def counted(*arguments: object, **options: object) -> T:
            if current.get() is not None or name == "timeout":
                created.append(name)
            return function(*arguments, **options)

        return counted

    async def work(program: Program) -> None:
        await write()  # The first transaction also opens sessions and starts the task that sends reports.
        loop = asyncio.get_running_loop()
        with monkeypatch.context() as patched:
            patched.setattr(loop, "create_task", counting("task", loop.create_task))
            patched.setattr(asyncio.Timeout, "__init__", counting("timeout", asyncio.Timeout.__init__))
            await write()

    created: list[str] = []
    program.run(work)

    assert ["timeout", "task", "timeout", *["task"] * 4] == created


def test_a_group_that_does_not_respond_makes_the_transaction_time_out_while_preparing(program: Program) -> None:
    async def work(program: Program) -> None:
        with pytest.raises(RolledBack, match="timed out while preparing"):
            async with program.tx.begin(timeout=0.5):
                await program.orders.put("late", "1")
                await program.stock.put("late", "1")
                program.cluster.cut(program.cluster.links())
                asyncio.get_running_loop().call_later(1, program.cluster.heal)
        assert [None, None] == [await program.client.group(group).get("late") for group in ("g1", "g2")]

    program.run(work)


def test_writes_that_exceed_the_size_of_a_command_roll_the_transaction_back(program: Program) -> None:
    async def work(program: Program) -> None:
        with pytest.raises(RolledBack, match="a transaction is larger than the limit"):
            async with program.tx.begin():
                for number in range(3):
                    await program.orders.put(f"large/{number}", bytes(1_000_000))

    program.run(work)


def test_a_key_that_the_block_has_written_does_not_count_as_missing(program: Program) -> None:
    async def work(program: Program) -> list[bool]:
        async with program.tx.begin():
            swaps = [await program.orders.compare_and_swap("seat", expected=0, value=name) for name in ("first", "second")]
            item = await program.orders.get("seat")
            assert item is not None and ("first", 0) == (item.text, item.mod_revision)
            return [*swaps, await program.orders.compare_and_swap("seat", expected=item.mod_revision, value="third")]

    assert [True, False, True] == program.run(work)


def test_a_write_that_waits_for_its_branch_beyond_the_block_is_committed_or_refused(program: Program, monkeypatch) -> None:
    begin = GroupKeys.begin

    async def begin_slowly(*arguments, **options):
        await asyncio.sleep(0.01)
        return await begin(*arguments, **options)

    async def work(program: Program) -> None:
        async with program.tx.begin():
            late = [asyncio.create_task(program.orders.put(f"late/{number}", "x")) for number in range(20)]
            await program.orders.put("first", "x")
        accepted = [each for each in await asyncio.gather(*late, return_exceptions=True) if not isinstance(each, Closed)]
        assert len(accepted) == (await program.client.group("g1").range(prefix="late/")).total

    monkeypatch.setattr(GroupKeys, "begin", begin_slowly)
    program.run(work)
