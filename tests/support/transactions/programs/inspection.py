"""Collects what programs have left in the cluster and the databases, and removes it for the next programs.

Invariant: effects are read only when nothing is unfinished any more, or when the patience has run out, which is itself reported.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from typing import Protocol

from quorate import Client, KeyLocked
from quorate.transactions import Coordinator
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.model.administration import Administration
from tests.support.transactions.programs.journal import WORLD, Event, Evidence, What
from tests.support.transactions.programs.syntax import IDS_MAX, MODES, Kind, Node

PATIENCE_S = 45.0
"""Longer than the default timeout of a transaction."""
POLL_S_MIN, POLL_S_MAX = 0.01, 0.5
UNDO_RECORDS = "SELECT gid, branch FROM quorate_undo WHERE place >= 0 AND LENGTH(changes) > 0"


class World(Protocol):
    async def sql(self, database: str, statement: str) -> list[tuple]: ...

    async def leftovers(self) -> list[str]:
        """Describes the prepared branches, the open database transactions and the connections that are checked out."""

    async def outcomes(self, gids: list[str]) -> list[str]:
        """Asks another process of the program's service."""


async def until_empty(find: Callable[[], Awaitable[list[str]]]) -> list[str]:
    """Returns an empty list as soon as `find` does, or else its last result."""
    loop, pause_s = asyncio.get_running_loop(), POLL_S_MIN
    deadline = loop.time() + PATIENCE_S
    while (found := await find()) and loop.time() < deadline:
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, POLL_S_MAX)
    return found


class Inspector:
    def __init__(self, world: World, client: Client, coordinator: Coordinator, make_id: Callable[[int], str]) -> None:
        self._world, self._client, self._coordinator = world, client, coordinator
        self._log = Administration(client)
        self._topics = TopicsAdministration(client, "", make_id)

    async def collect(self, programs: Mapping[int, Node], read_journal: Callable[[], list[Event]]) -> list[Evidence]:
        """Returns the evidence about each program. The keys of `programs` are the bases of their ids."""
        kinds = {node.kind for program in programs.values() for node in program.walk()}
        leftovers = await until_empty(lambda: self._unfinished(kinds))
        visible, confirmed = await self._take_rows()
        if kinds & {Kind.KEY, Kind.CLIENT_WRITE, Kind.UNAWAITED}:
            try:
                visible += [
                    int(each.key) for each in (await self._client.delete_range("0", ":", previous=True, timeout=PATIENCE_S)).previous
                ]
            except KeyLocked:
                leftovers.append("a key is locked")
        events = read_journal()
        if kinds & {Kind.SEND, Kind.ACK}:
            visible += await self._take_messages()
        if stray := [id for id in visible if id - id % IDS_MAX not in programs]:
            leftovers.append(f"an earlier program has had a late effect: {stray}")
        gids = sorted({each.detail for each in events if each.what is What.GID})
        outcomes, found = dict(zip(gids, await self._world.outcomes(gids))), []
        for base in programs:
            ids = range(base, base + IDS_MAX)
            own = [Event(each.id % IDS_MAX, each.what, each.detail) for each in events if each.id in ids or each.id == WORLD]
            found.append(Evidence(own, *([id - base for id in each if id in ids] for each in (visible, confirmed)), outcomes, [*leftovers]))
        return found

    async def _unfinished(self, kinds: set[Kind]) -> list[str]:
        if found := await self._world.leftovers():
            return found
        async for each in self._log.unfinished():
            return [f"a transaction is unfinished: {each.gid} {[(branch.id, branch.state, branch.note) for branch in each.branches]}"]
        if Kind.LOCK in kinds and (held := (await self._client.range(prefix="_quorate/lock/", keys_only=True)).items):
            return [f"a lock is held: {held[0].key}"]
        if Kind.SEND in kinds and (held := (await self._topics.status()).held):
            return [f"messages are held: {held}"]
        return [f"an undo record remains: {each}" for each in await self._world.sql("stock", UNDO_RECORDS)]

    async def _take_rows(self) -> tuple[list[int], list[int]]:
        visible, confirmed = [], []
        for database in MODES:
            for id, owner, confirmed_count in await self._take(database, "id, owner, confirmed", "effect WHERE id > 0"):
                visible += [id, owner] if owner and database == "stock" else [id]
                confirmed += [id] * confirmed_count
            for column, table in ("topic", "quorate_outbox"), ("message_id", "quorate_inbox WHERE consumer <> ''"):
                visible += [int(id) for (id,) in await self._take(database, column, table)]
        return visible, confirmed

    async def _take(self, database: str, columns: str, table: str) -> list[tuple]:
        if rows := await self._world.sql(database, f"SELECT {columns} FROM {table}"):
            await self._world.sql(database, f"DELETE FROM {table}")
        return rows

    async def _take_messages(self) -> list[int]:
        """Returns the ids of the published messages, and of the acknowledged ones, each of which has a topic of its own."""
        ids = []
        for topic in (topics := (await self._topics.status()).topics):
            if topic.name == "events":
                async with aclosing(self._coordinator.messages("events", group="judge", window=topic.message_count)) as messages:
                    ids += [(await anext(messages)).body for _ in range(topic.message_count)]
            elif [group.backlog for group in topic.groups] == [0]:
                ids.append(int(topic.name))
        await asyncio.gather(*(self._topics.forget(topic.name, group) for topic in topics for group in ("judge", "")))
        return ids
