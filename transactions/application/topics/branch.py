"""Messages as a branch of a transaction.

The process buffers the messages until the transaction block ends. The broker then holds them back until the transaction is decided.

The decision comes from one of three sources:

- The coordinator decides, as it does for any other branch.
- A database with `mode="local"` decides by committing locally, and a row in that database proves the commit. See `LocalWork` in
  sql/branch.py.
- If the transaction contains only messages, a single log entry publishes them.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from quorate import tracing
from quorate.errors import Unavailable, Uncertain, own_refusal
from quorate.transactions.application.topics.topics import Topics, checked_id
from quorate.transactions.model.encoding import Done
from quorate.transactions.model.records import COMMITTED, ROLLED_BACK
from quorate.transactions.model.resources import TOPICS, BranchId, BranchResult, ResourceManager, Work
from quorate.transactions.model.topics.operations import Decide, Decision, Hold, Publish
from quorate.transactions.model.topics.records import NewMessage

FINISHED = {COMMITTED: BranchResult.COMMITTED, ROLLED_BACK: BranchResult.ROLLED_BACK}


class TopicsResource(ResourceManager):
    """The resource manager for messages. The `Coordinator` sets the `topics` attribute on entering its `async with` block."""

    name = TOPICS
    asks_for_decisions = True  # See broker/service.py.

    def __init__(self) -> None:
        self.topics: Topics | None = None

    async def open(self, coordinator: str) -> None: ...

    async def begin(self, branch: BranchId, *, timeout: float) -> MessagesWork:
        return MessagesWork(self.opened(), branch, timeout)

    async def finish(self, branch: BranchId, *, commit: bool, details: Mapping[str, str | int]) -> BranchResult:
        result = await self.opened().write(Decide(held_id(branch), commit))
        return FINISHED[result.state] if isinstance(result, Decision) else BranchResult.HEURISTIC

    async def settle(self, branch: BranchId) -> bool | None:
        """Returns whether a transaction that contains only messages has committed, or None if the broker might have forgotten that. If it
        has not committed, this call ensures that it never will.
        """
        return await self.opened().settle_transaction(held_id(branch))

    async def prepared(self) -> list[BranchId]:
        """Returns an empty list, because the broker's leader recovers held messages itself."""
        return []

    async def close(self) -> None: ...

    def opened(self) -> Topics:
        if self.topics is None:
            raise Unavailable("cannot send messages because the Coordinator is closed")
        return self.topics


class MessagesWork(Work):
    """The messages of one transaction in this process."""

    def __init__(self, topics: Topics, branch: BranchId, timeout: float) -> None:
        self._rows: dict[int, NewMessage] = {}
        self._added_count = 0
        self.decider: str | None = ""
        """The identity of the database whose commit decides the transaction.

        It is an empty string if the coordinator decides, and None if the transaction contains only messages.
        """
        self._topics = topics
        self._branch = branch
        self._until = asyncio.get_running_loop().time() + timeout

    def add(self, topic: str, body: object, *, key: str, id: str) -> Callable[[], Awaitable[None]]:
        """Buffers a message, and returns the function that drops it."""
        number = self._added_count = self._added_count + 1
        # The broker drops a repeated id, so the id must differ from those of the transaction's other services.
        id = checked_id(id) or f"{held_id(self._branch)}.{number}"
        with tracing.message_span("create", topic, id) as span:
            self._rows[number] = self._topics.row(topic, body, key, id, span.carried)
        return partial(self._drop, number)

    async def _drop(self, number: int) -> None:
        del self._rows[number]

    @property
    def rows(self) -> list[NewMessage]:
        return list(self._rows.values())

    async def prepare(self) -> None:
        if self.decider is None:
            return
        lasts_ms = max(0, int((self._until - asyncio.get_running_loop().time()) * 1000))
        result = await self._topics.write(Hold(held_id(self._branch), self._topics.worker, self.decider, lasts_ms, self.rows))
        if not isinstance(result, Done):
            raise own_refusal(
                f"cannot send the messages, because transaction {self._branch.gid} was decided before its messages were stored"
            )

    async def commit(self) -> None:
        try:
            decision = await self._topics.write(Publish(held_id(self._branch), self.rows))
        except Unavailable as error:
            raise Uncertain(f"it is unknown whether the transaction's messages were published: {error}") from None
        if decision.state != COMMITTED:
            raise own_refusal(
                "the transaction was rolled back before its messages were published, because another caller queried its outcome "
                "while it was undecided"
            )

    async def abandon(self) -> None:
        """Does nothing, because the messages have not left this process."""


def held_id(branch: BranchId) -> str:
    """Returns the id under which the branch's messages are held. See `records.HeldMessages`."""
    return branch.gid + branch.branch.removeprefix(TOPICS)
