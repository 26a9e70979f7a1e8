"""Topics as their operators use them: what waits for whom, and the few things that people may do about it."""

from collections.abc import Sequence
from typing import NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.records import State
from quorate.transactions.topics import operations
from quorate.transactions.topics.client.topics import CALL_S, Topics
from quorate.transactions.topics.records import Failed, TopicState, Waiting

LISTED_MAX = 1_000
DEAD_MAX = 100
"""Dead letters of one answer, with their bodies."""


class Survey(NamedTuple):
    topics: list[TopicState]
    held_count: int
    held: list[Waiting]
    """The oldest."""
    size: int
    databases: list[str]
    """Identities of those of which a connected process can tell what became of their transactions."""

    def why(self, waiting: Waiting) -> str:
        """What has to happen before the messages are published or dropped."""
        if not waiting.decider:
            return "the decision of the coordinator"
        name = waiting.decider.partition(":")[0]
        if waiting.decider in self.databases:
            return f"database {name}"
        return f"a process that declares database {name}: none is connected"


class TopicsAdministration(Topics):
    """Beside what every program may do."""

    async def survey(self, *, limit: int = LISTED_MAX) -> Survey:
        found = await self._ask(operations.GetOverview(limit))
        databases = await self._client.call("topics_databases", timeout=CALL_S, repeatable=True)
        assert isinstance(databases, list), databases
        return Survey(found.topics, found.held_count, found.held, found.size, databases)

    async def dead_letters(self, topic: str, group: str, *, after: int = 0, limit: int = DEAD_MAX) -> list[Failed]:
        """The first ones after a sequence number."""
        return (await self._ask(operations.ListDead(topic, group, after, limit))).letters

    async def resolve(self, id: str, *, publish: bool) -> bool:
        """Publish or drop messages whose transaction nobody can decide any more. Whether they are published: the first decision counts."""
        result = await self.write(operations.Decide(id, publish))
        if not isinstance(result, operations.Decision):
            raise BadRequest(f"no messages of transaction {id} are waiting")
        return result.state == State.COMMITTED

    async def revive(self, topic: str, group: str, sequences: Sequence[int] = ()) -> int:
        """Deliver dead letters again; all, if none is named. How many."""
        return (await self.write(operations.Revive(topic, group, list(sequences)))).letter_count

    async def drop(self, topic: str, group: str, sequences: Sequence[int] = ()) -> int:
        """Forget dead letters; all, if none is named. How many."""
        return (await self.write(operations.Drop(topic, group, list(sequences)))).letter_count

    async def replay(self, topic: str, group: str, *, sequence: int = 0, since_ms: int | None = None) -> int:
        """Deliver everything from a sequence number or a time on, as far as it is kept. The first sequence number. A time skips nothing
        that the group has still to do; a sequence number may."""
        if since_ms is not None:
            found = await self._ask(operations.Find(topic, since_ms))
            if not isinstance(found, operations.Position):
                raise BadRequest(f"there is no topic {topic!r}")
            groups = [each for known in (await self.survey()).topics if known.name == topic for each in known.groups if each.name == group]
            sequence = min([found.sequence, *(each.position for each in groups)])
        return (await self.write(operations.Replay(topic, group, sequence))).sequence

    async def forget(self, topic: str, group: str = "") -> None:
        await self.write(operations.Forget(topic, group))

    async def keep(self, topic: str, *, ms: int, count: int, size: int) -> None:
        """Of what every group is done with."""
        await self.write(operations.Keep(topic, ms, count, size))
