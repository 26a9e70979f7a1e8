"""Messages on a cluster of real nodes, of which the leader is killed, and between processes that die at the worst moment."""

import asyncio
from collections.abc import Iterator, Mapping
from pathlib import Path
from secrets import token_hex

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from quorate.errors import QuorateError, Unavailable
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.application.topics.branch import TopicsResource
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.resources import TOPICS, BranchId, BranchResult
from quorate.transactions.node.broker.service import GROUP
from tests.support.cluster.processes import running_cluster
from tests.support.transactions.topics.shop import Shop
from tests.support.waiting import PATIENCE_S, until

ORDERS = 150
LASTS_S = 60


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster") as cluster:
        yield cluster


class Forgetful(TopicsResource):
    """The resource of a process that dies after its local commit, without reporting it."""

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        raise Unavailable("this process is dead")


def shop_of(cluster: LocalCluster, folder: Path, topic: str) -> Shop:
    return Shop(folder, Coordinator(cluster.endpoints, service="shop"), topic)


@pytest.mark.parametrize("has_worker", [True, False])
async def test_messages_of_a_dead_process_are_delivered_if_its_database_has_committed_and_dropped_if_not(
    cluster: LocalCluster, tmp_path: Path, has_worker: bool
) -> None:
    """The messages are resolved by another program with the same database, or by `quorate transactions work`."""
    topic = f"left {has_worker}"
    dead = shop_of(cluster, tmp_path, topic)
    dead.tx._messages = dead.tx._participants.resources[TOPICS] = Forgetful()
    await dead.create()
    async with dead.tx:
        assert Outcome.COMMITTED == await dead.order(1)
        held = await dead.tx._messages.begin(BranchId(dead.tx._opened().id, dead.tx._opened().new_gid(), TOPICS), timeout=LASTS_S)
        held.decider = dead.database._resource.deciders[0]
        held.add(topic, {"order": 2}, key="", id="")
        await held.prepare()  # its database has no record of this transaction

    async with Coordinator(cluster.endpoints, service="shop") as stranger:
        other = shop_of(cluster, tmp_path / "another", topic)  # its database has the same name, but no records
        (tmp_path / "another").mkdir()
        async with other.tx:
            await other.create()
            assert "none is connected" in await why_held(stranger)

    living = shop_of(cluster, tmp_path, topic)
    if has_worker:
        worker = Coordinator(cluster.endpoints, service="shop")
        worker.finish_branches_in("shop", living.database.engine.url.render_as_string())
        async with worker:
            await no_more_held(worker)
    async with living.tx, asyncio.timeout(PATIENCE_S):
        found = await anext(living.tx.messages(topic, group="billing"))
        await no_more_held(living.tx)

        assert {"order": 1} == found.body
        assert [{"order": 1}] == await living.messages()
        assert [1] == await living.orders()


async def no_more_held(tx: Coordinator) -> None:
    """Waits until no message waits for its transaction."""
    assert tx._cluster is not None
    topics = TopicsAdministration(tx._cluster, "", token_hex)

    async def none_is_held() -> bool:
        return not (await topics.status()).held_count

    await until(none_is_held, "no message is held")


async def why_held(tx: Coordinator) -> str:
    assert tx._cluster is not None
    found = await TopicsAdministration(tx._cluster, "", token_hex).status()
    return found.waits_for(found.held[0])


async def test_the_nodes_deliver_what_the_coordinator_has_committed_though_no_process_is_left(cluster: LocalCluster) -> None:
    dead = Coordinator(cluster.endpoints, service="shop")
    dead._messages = dead._participants.resources[TOPICS] = Forgetful()
    keys = dead.keys()
    async with dead:
        async with dead.begin() as deal:
            await keys.put("seat", "12A")
            await deal.send("seats", "12A")
        with pytest.raises(LookupError):
            async with dead.begin() as other:
                await keys.put("seat", "12B")
                await other.send("seats", "12B")
                raise LookupError
        held = await dead._messages.begin(BranchId(dead._opened().id, dead._opened().new_gid(), TOPICS), timeout=LASTS_S)
        held.add("seats", "13A", key="", id="")
        await held.prepare()  # the coordinator has no record of this transaction

    async with connect(cluster.endpoints) as client:
        topics = TopicsAdministration(client, "", token_hex)

        async def is_finished() -> bool:
            return not (await topics.status()).held_count and not (await Administration(client).status(limit=1)).total

        await until(is_finished, "no message is held and no transaction is open")

        assert [1] == [topic.message_count for topic in (await topics.status()).topics if topic.name == "seats"]


async def test_every_order_is_billed_though_the_leader_is_killed(cluster: LocalCluster, tmp_path: Path) -> None:
    shop = shop_of(cluster, tmp_path, "busy")
    await shop.create()
    billed: set[int] = set()
    async with shop.tx, connect(cluster.endpoints, group=GROUP) as client:

        async def bill() -> None:
            async for message in shop.tx.messages("busy", group="billing"):
                billed.add(message.body["order"])
                await message.ack()

        async def order(number: int) -> None:
            try:
                await shop.order(number)
            except QuorateError as error:
                print(f"order {number}: {error}")

        billing = asyncio.create_task(bill())
        for number in range(ORDERS):
            if number == ORDERS // 3:
                await asyncio.to_thread(cluster.kill, (await client.status()).node)
            await order(number)
        ordered = set(await shop.orders())
        await until(lambda: ordered <= billed, "every order is billed")
        billing.cancel()

    assert ordered == billed
    assert len(ordered) > ORDERS // 2
