"""A deliberately broken client: it resends uncertain writes, which then take effect twice."""

import asyncio

import pytest

from quorate.errors import Unavailable, Uncertain
from quorate.testkit.chaos.workloads.naive import NaiveClient
from tests.support.cluster.client.fake import FakeCluster
from tests.support.waiting import PATIENCE_S, doubling, until


async def test_a_put_whose_answer_is_late_takes_effect_more_than_once() -> None:
    async with FakeCluster("n1") as cluster, NaiveClient(cluster.endpoints, timeout=PATIENCE_S) as client:
        await client.start()
        cluster["n1"].holds.add("propose")
        put = asyncio.ensure_future(client.put("x", "1", timeout=PATIENCE_S))
        await until(lambda: cluster["n1"].held_count >= 2, "the second command")
        cluster["n1"].release()
        await put
        found = await client.get("x")

        assert found is not None and found.version >= 2


async def test_an_operation_stays_uncertain_after_an_uncertain_attempt() -> None:
    async with FakeCluster("n1") as cluster, NaiveClient(cluster.endpoints, timeout=PATIENCE_S) as client:
        await client.start()
        # The first attempt gets no answer, and the later ones find no leader, which alone would be a definite failure.
        cluster["n1"].handlers["propose"] = lambda *_: (cluster.lead(None), cluster["n1"].handlers.clear())
        for timeout_s in doubling(0.3, "the command is sent before the deadline"):
            with pytest.raises((Uncertain, Unavailable)) as raised:
                await client.put("x", "1", timeout=timeout_s)
            if cluster.leader is None:
                break

        assert Uncertain is raised.type
