"""The history is compacted during a run, and what a compaction guarantees is checked by historical reads."""

from collections.abc import AsyncIterator

import pytest
from msgpack import packb

from quorate.cluster.client import Client
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands
from quorate.cluster.wire.rpc import ServerConnection
from quorate.protocols.shared.sessions import Sessions, Status
from quorate.testkit.chaos.checks.compaction import Compactor
from quorate.testkit.checkers.verdict import Validity
from tests.support.cluster.client.fake import FakeCluster


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster("n1") as fake:
        yield fake


class Bench:
    """A client that writes once before each round."""

    def __init__(self, cluster: FakeCluster, client: Client) -> None:
        self._cluster = cluster
        self._client = client
        self.compactor = Compactor(client, lambda: "hot")

    @classmethod
    async def of(cls, cluster: FakeCluster) -> Bench:
        return cls(cluster, await cluster.connected(exactly_once=False))

    async def rounds(self, *values: str) -> None:
        for value in values:
            await self._cluster.finish(self._client.put("hot", value))
            await self._cluster.finish(self.compactor.once())

    @property
    def found(self) -> list[str]:
        verdict = self.compactor.verdict
        assert verdict is not None
        assert (Validity.INVALID if verdict.findings else Validity.VALID) is verdict.answer
        return [finding.name for finding in verdict.findings]

    def forget_everything(self) -> None:
        """Resets the service, as if it had lost its acknowledged writes."""
        self._cluster.store = KeyValueMachine()
        self._cluster.machine = Sessions(self._cluster.store)


async def test_the_history_is_compacted_up_to_one_round_ago_and_no_further(cluster: FakeCluster) -> None:
    bench = await Bench.of(cluster)
    await bench.rounds("a", "b", "c", "d")

    assert [] == bench.found
    assert (4, 3) == (cluster.store.revision, cluster.store.history.compacted)
    assert bench.compactor.verdict is not None
    assert {"acknowledged": 3} == bench.compactor.verdict.facts


async def test_nothing_is_reported_before_the_first_compaction(cluster: FakeCluster) -> None:
    bench = await Bench.of(cluster)
    await bench.rounds("a")

    assert bench.compactor.verdict is None


async def test_an_empty_store_has_no_past_to_be_compared_with(cluster: FakeCluster) -> None:
    """Found by a run whose first check preceded its first write: a read at revision 0 returned the current state."""
    bench = await Bench.of(cluster)
    await cluster.finish(bench.compactor.once())
    await bench.rounds("a", "b")

    assert [] == bench.found


async def test_a_compaction_without_an_answer_is_uncertain_and_nothing_is_concluded_from_it(cluster: FakeCluster) -> None:
    bench = await Bench.of(cluster)
    await bench.rounds("a", "b")
    cluster["n1"].loses_replies = True
    await cluster.finish(bench.compactor.once())
    cluster["n1"].loses_replies = False
    await bench.rounds("c", "d")

    assert [] == bench.found
    assert bench.compactor.verdict is not None
    assert {"acknowledged": 3, "of unknown outcome": 1} == bench.compactor.verdict.facts


async def test_a_read_below_an_acknowledged_compaction_must_be_an_error(cluster: FakeCluster) -> None:
    """The service says that it has compacted, and has not."""
    bench = await Bench.of(cluster)
    await bench.rounds("a")

    def lie(connection: ServerConnection, id: int, group: str, command: bytes) -> None:
        if command.endswith(commands.encode(commands.compact(2))):
            connection.reply(id, bytes([Status.DONE]) + packb([0, 3, 2]))
        else:
            connection.reply(id, cluster.apply(command))

    cluster["n1"].handlers["propose"] = lie
    await bench.rounds("b", "c")

    assert ["read below a compaction"] == bench.found


async def test_a_changed_past_revision_is_detected(cluster: FakeCluster) -> None:
    bench = await Bench.of(cluster)
    await bench.rounds("a", "b")
    bench.forget_everything()
    await bench.rounds("x")
    await bench.rounds("y", "z")

    assert ["went back"] == bench.found


async def test_a_store_that_holds_another_value_at_the_same_revision_is_found(cluster: FakeCluster) -> None:
    bench = await Bench.of(cluster)
    await bench.rounds("a")
    bench.forget_everything()
    await bench.rounds("x")

    assert ["another past"] == bench.found
