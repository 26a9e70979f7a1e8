"""A database as a participant: an XA branch in two-phase and three-phase commit, and local transactions in TCC and sagas.

Only this module needs the `transactions` extra.
"""

import os
from numbers import Number
from typing import Any
from urllib.parse import unquote, urlsplit

from sqlalchemy import CursorResult, Result, event, make_url, text
from sqlalchemy.exc import ArgumentError, DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession

from quorate.cli.exits import UsageError
from quorate.cli.transactions.run.participant import Participant
from quorate.cli.transactions.run.plan import Plan
from quorate.cli.transactions.run.timeline import CHECK, WORK, Timeline, reason_of
from quorate.cluster.client import Client
from quorate.text import counted
from quorate.transactions import Coordinator, Refused, Transaction


class DatabaseParticipant(Participant):
    """Runs the statements of each phase as an action or one of its handlers."""

    def __init__(self, name: str, plan: Plan, timeline: Timeline) -> None:
        super().__init__(name, plan, timeline)
        _check_file_exists(name, plan.servers[name].url)

    def declare(self, coordinator: Coordinator, client: Client) -> None:
        own = self._own = self._plan.servers[self.name]
        prepares = self._plan.mode.prepares
        database = coordinator.database(self.name, own.url, mode="xa" if prepares else "local")
        action: Any = database.action(self.execute if prepares else self.apply)  # Its class depends on the mode.
        self._action = action
        self._timeline.names[self.name if prepares else f"{action.name}.1"] = self.name
        if prepares:
            action.check(self._check)
        else:
            action.confirm(lambda session: _execute_all(session, own.confirm))
            action.cancel(lambda session: _execute_all(session, own.cancel))

    async def work(self, transaction: Transaction) -> None:
        await (self._action() if self._plan.mode.prepares else self._timeline.vote(self.name, self._action()))

    async def execute(self, session: AsyncSession) -> str:
        """Runs the statements in an XA branch, whose `before_commit` listeners run when it is prepared."""
        await self._timeline.step(WORK, self.name, _execute_all(session, self._own.do))
        event.listen(session.sync_session, "before_commit", lambda _: self._refuse_if_asked())
        return ""

    async def apply(self, session: AsyncSession) -> str:
        """Runs the statements in a local transaction that commits at once."""
        self._refuse_if_asked()
        return await _execute_all(session, self._own.do)

    async def _check(self, session: AsyncSession) -> bool:
        await self._timeline.step(CHECK, self.name, self._can_commit(session))
        return True

    async def _can_commit(self, session: AsyncSession) -> str:
        self._refuse_if_asked()
        for query in self._own.check or ["SELECT 1"]:
            value = verdict = (await _execute(session, query)).scalar()
            if not isinstance(value, Number | None):  # To Python, a BIT that is 0 and the text '0' are true.
                verdict = (await _execute(session, f"SELECT CASE WHEN ({query.rstrip().rstrip(';')}\n) THEN 1 ELSE 0 END")).scalar()
            if not verdict:
                found = "" if verdict is value else f", but {value!r:.60}; compare such a value explicitly"
                raise Refused(f"`{' '.join(query.split())}` did not return true{found}")
        return f"{counted(len(self._own.check), 'condition')} met" if self._own.check else "the database responds"


def _check_file_exists(name: str, address: str) -> None:
    """Refuses a missing SQLite file, which the first connection would create."""
    try:
        url = make_url(address.strip())
    except ArgumentError, ValueError:
        return  # The coordinator explains an invalid URL.
    if url.get_backend_name() != "sqlite":
        return
    path = url.database or ""
    if "uri" in url.query and path.startswith("file:"):
        path = unquote(urlsplit(path).path)
    if not os.path.isfile(path):
        raise UsageError(
            f"the SQLite database {name} must be an existing file, got {path!r}; write sqlite:///relative.db or sqlite:////absolute.db"
        )


async def _execute_all(session: AsyncSession, statements: list[str]) -> str:
    results = [await _execute(session, statement) for statement in statements]
    return ", ".join(counted(max(0, each.rowcount), "row") for each in results if isinstance(each, CursorResult))


async def _execute(session: AsyncSession, statement: str) -> Result[Any]:
    try:
        return await session.execute(text(statement.replace(":", r"\:")))  # An unescaped colon would begin a parameter.
    except DBAPIError as error:
        cause = error.orig or error
        raise Refused(reason_of(cause.__cause__ or cause)) from error
