"""Topics as their operators use them: what waits for whom, and the few things that people may do about it."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from msgpack import packb, unpackb

from quorate.errors import BadRequest
from quorate.transactions.commands import Answer
from quorate.transactions.records import State
from quorate.transactions.topics.client.topics import CALL_S, Topics
from quorate.transactions.topics.records import Failed, Message, Operation, Query

LISTED_MAX = 1_000
DEAD_MAX = 100
"""Dead letters of one answer, with their bodies."""


class GroupState(NamedTuple):
    name: str
    position: int
    """Every message before it is done, or failed, or a dead letter."""
    backlog: int
    """Messages that it has not done."""
    failed_count: int
    """Those of them that failed and are delivered again."""
    dead_count: int
    oldest_ms: int
    """When the oldest of the backlog was published; 0 if there is none."""


class TopicState(NamedTuple):
    name: str
    message_count: int
    size: int
    """Bytes in memory."""
    next: int
    """The sequence number of the next message."""
    groups: tuple[GroupState, ...]


class Waiting(NamedTuple):
    """Messages whose transaction is not decided."""

    id: str
    worker: str
    decider: str
    """The identity of the database that decides; empty for the coordinator."""
    held_ms: int
    due_ms: int
    topics: list[str]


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
        _, topics, held_count, held, size = await self._ask(Query.SURVEY, limit)
        databases = await self._client.call("topics_databases", timeout=CALL_S, repeatable=True)
        assert isinstance(databases, list), databases
        found = [TopicState(*fields)._replace(groups=tuple(GroupState(*group) for group in fields[-1])) for fields in topics]
        return Survey(found, held_count, [Waiting(*each) for each in held], size, databases)

    async def dead_letters(self, topic: str, group: str, *, after: int = 0, limit: int = DEAD_MAX) -> list[Failed]:
        """The first ones after a sequence number."""
        _, rows = await self._ask(Query.DEAD, topic, group, after, limit)
        return [Failed(Message(*message), *others) for message, *others in rows]

    async def resolve(self, id: str, *, publish: bool) -> bool:
        """Publish or drop messages whose transaction nobody can decide any more. Whether they are published: the first decision counts."""
        match await self.write(Operation.DECIDE, id, publish):
            case [Answer.OK, state]:
                return bool(state == State.COMMITTED)
            case _:
                raise BadRequest(f"no messages of transaction {id} are waiting")

    async def revive(self, topic: str, group: str, sequences: Sequence[int] = ()) -> int:
        """Deliver dead letters again; all, if none is named. How many."""
        return int((await self.write(Operation.REVIVE, topic, group, list(sequences)))[1])

    async def drop(self, topic: str, group: str, sequences: Sequence[int] = ()) -> int:
        """Forget dead letters; all, if none is named. How many."""
        return int((await self.write(Operation.DROP, topic, group, list(sequences)))[1])

    async def replay(self, topic: str, group: str, *, sequence: int = 0, since_ms: int | None = None) -> int:
        """Deliver everything from a sequence number or a time on, as far as it is kept. The first sequence number. A time skips nothing
        that the group has still to do; a sequence number may."""
        if since_ms is not None:
            match await self._ask(Query.FIND, topic, since_ms):
                case [Answer.OK, int(found)]:
                    topics = (await self.survey()).topics
                    sequence = min(
                        [found, *(each.position for known in topics if known.name == topic for each in known.groups if each.name == group)]
                    )
                case _:
                    raise BadRequest(f"there is no topic {topic!r}")
        return int((await self.write(Operation.REPLAY, topic, group, sequence))[1])

    async def forget(self, topic: str, group: str = "") -> None:
        await self.write(Operation.FORGET, topic, group)

    async def keep(self, topic: str, *, ms: int, count: int, size: int) -> None:
        """Of what every group is done with."""
        await self.write(Operation.KEEP, topic, ms, count, size)

    async def _ask(self, *query: object) -> list[Any]:
        answer: list[Any] = unpackb(await self._client.query(packb(query), timeout=CALL_S))
        return answer
