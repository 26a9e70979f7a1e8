"""The operator's client of the message broker. It reports backlogs, and manages dead letters, replays and retention."""

from collections.abc import Sequence
from typing import NamedTuple

from msgpack import packb

from quorate.errors import BadRequest
from quorate.transactions.application.topics.topics import CALL_TIMEOUT_S, Topics
from quorate.transactions.model.records import State
from quorate.transactions.model.topics import operations
from quorate.transactions.model.topics.records import DEAD_BYTES_MAX, FailedMessage, HeldSummary, TopicState

LISTED_MAX = 1_000
DEAD_MAX = 100
"""The maximum number of dead letters in one response. The limit is low because the response includes the message bodies."""


class TopicsStatus(NamedTuple):
    topics: list[TopicState]
    held_count: int
    held: list[HeldSummary]
    """The oldest transactions whose messages are held."""
    size: int
    databases: list[str]
    """The identities of the databases for which a connected process can answer status checks."""

    def waits_for(self, waiting: HeldSummary) -> str:
        """Describes what the held messages are waiting for."""
        if not waiting.decider:
            return "the coordinator's decision"
        name = waiting.decider.partition(":")[0]
        if waiting.decider in self.databases:
            return f"database {name}"
        return f"a process that declares database {name} (none is connected)"


class TopicsAdministration(Topics):
    """Extends the message broker's client with administrative operations."""

    async def status(self, *, limit: int = LISTED_MAX) -> TopicsStatus:
        found = await self._ask(operations.GetOverview(limit))
        databases = await self._client.call("topics_databases", timeout=CALL_TIMEOUT_S, read_only=True)
        assert isinstance(databases, list), databases
        return TopicsStatus(found.topics, found.held_count, found.held, found.size, databases)

    async def dead_letters(self, topic: str, group: str, *, after: int = 0, limit: int = DEAD_MAX) -> list[FailedMessage]:
        """Returns a page of dead letters, starting with the first sequence number greater than the `after` argument."""
        letters = (await self._ask(operations.ListDead(topic, group, after, limit))).letters
        if len(letters) < limit and len(packb(letters)) > DEAD_BYTES_MAX // 2:  # The next letter might not have fitted.
            letters += await self.dead_letters(topic, group, after=letters[-1].message.sequence, limit=limit - len(letters))
        return letters

    async def resolve(self, id: str, *, publish: bool) -> bool:
        """Publishes or drops held messages whose transaction can no longer be decided.

        Returns whether the messages were published. An earlier decision takes precedence.
        """
        result = await self.write(operations.Decide(id, publish))
        if not isinstance(result, operations.Decision):
            raise BadRequest(
                f"transaction {id} has no held messages to publish or discard; `quorate transactions messages` lists the "
                "transactions that do"
            )
        return result.state == State.COMMITTED

    async def revive(self, topic: str, group: str, sequences: Sequence[int] = ()) -> int:
        """Redelivers the given dead letters, or all dead letters if `sequences` is empty. Returns the number redelivered."""
        return (await self.write(operations.Revive(topic, group, list(sequences)))).letter_count

    async def drop(self, topic: str, group: str, sequences: Sequence[int] = ()) -> int:
        """Deletes the given dead letters, or all dead letters if `sequences` is empty. Returns the number deleted."""
        return (await self.write(operations.Drop(topic, group, list(sequences)))).letter_count

    async def replay(self, topic: str, group: str, *, sequence: int = 0, since_ms: int | None = None) -> int:
        """Redelivers the retained messages, starting at `sequence` or at the time `since_ms`. Returns the first sequence number to be
        delivered.

        Replaying from a time never skips unconsumed messages, but replaying from a sequence number can skip them.
        """
        if since_ms is not None:
            found = await self._ask(operations.Find(topic, since_ms))
            if not isinstance(found, operations.Position):
                raise BadRequest(f"topic {topic!r} does not exist")
            groups = [each for known in (await self.status()).topics if known.name == topic for each in known.groups if each.name == group]
            sequence = min([found.sequence, *(each.position for each in groups)])
        return (await self.write(operations.Replay(topic, group, sequence))).sequence

    async def forget(self, topic: str, group: str = "") -> None:
        await self.write(operations.Forget(topic, group))

    async def keep(self, topic: str, *, ms: int, count: int, size: int) -> None:
        """Sets the retention limits for messages that every consumer group has already consumed."""
        await self.write(operations.Keep(topic, ms, count, size))
