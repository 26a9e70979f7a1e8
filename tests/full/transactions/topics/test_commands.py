"""`quorate transactions messages`, on a real cluster."""

import asyncio
import json
import re

import pytest
from msgpack import packb

from quorate import connect
from quorate.transactions import Coordinator
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.model.topics.operations import Fail, Hold, Join
from quorate.transactions.model.topics.records import FAILURES_MAX
from tests.full.transactions.live_cluster import World
from tests.support.cli.command import Command
from tests.support.transactions.topics.topic_log import gid


@pytest.fixture
def typed(world: World, quorate: Command) -> Command:
    return lambda *words: quorate("transactions", "messages", *words, environment={"QUORATE_ENDPOINTS": world.cluster.endpoints})


async def prepare(endpoints: str) -> None:
    """A dead letter, a backlog, and a message whose transaction nobody can decide."""
    async with connect(endpoints) as client, Coordinator(client) as tx:
        topics = TopicsAdministration(client, "nobody", lambda size: "0" * size)
        await topics.write(Join("parcels", "billing"))
        for number in range(3):
            await tx.send("parcels", {"parcel": number}, id=f"p{number}")
        for failures in range(FAILURES_MAX):
            await topics.write(Fail("parcels", "billing", 0, [(1, failures, 0, "no such customer")]))
        await topics.write(Hold(gid(1), "nobody", "vault", 0, [("parcels", "held", "", packb("held"))]))


def test_topics_are_listed_with_their_lagging_groups_and_held_messages(world: World, typed: Command) -> None:
    asyncio.run(prepare(world.cluster.endpoints))

    listed = [re.split("  +", line) for line in typed().out.splitlines()]
    reported = json.loads(typed("--json").out)

    assert ["parcels", "billing", "2"] == next(row for row in listed if row[0] == "parcels")[:3]
    assert [gid(1), "parcels", "a process that declares database vault (none is connected)"] == [listed[-1][each] for each in (0, 1, 3)]
    assert [1] == [group["dead_count"] for topic in reported["topics"] if topic["name"] == "parcels" for group in topic["groups"]]
    assert (0, "dropped\n") == typed("resolve", gid(1), "drop")[:2]
    assert (5, "") == typed("resolve", gid(1), "publish")[:2]  # the first decision counts
    assert "no such customer" in typed("dead", "parcels", "billing").out
    assert (0, "1 message queued for redelivery\n") == typed("retry", "parcels", "billing", "1")[:2]
    assert (0, "the group continues at message 2\n") == typed("replay", "parcels", "billing", "--from", "2")[:2]
    assert (0, "the group continues at message 2\n") == typed("replay", "parcels", "billing", "--since", "0s")[:2]
    assert (0, "0 messages dropped\n") == typed("drop", "parcels", "billing")[:2]
    assert [1, 1] == [typed(verb, "parcels", "billing", "9").code for verb in ("retry", "drop")]
    kept = "consumed messages are kept for 2 h, up to a limit of 100,000 messages or 32 MiB\n"
    assert (0, kept) == typed("keep", "parcels", "--for", "2h")[:2]
    assert 0 == typed("replay", "parcels", "billing", "--from", "3").code == typed("keep", "parcels", "--count", "0").code
    assert 4 == typed("replay", "parcels", "billing", "--from", "1").code
    assert "has groups: billing; remove them first" in typed("forget", "parcels").err
    assert (0, "removed\n") == typed("forget", "parcels", "billing")[:2]
    assert (0, "removed\n") == typed("forget", "parcels")[:2]
