"""Writes a transaction and its branches to the coordinator's log, and knows what it has written.

Invariant: the first entry is sent on demand, so a transaction that one database or one message decides never reaches the log.
"""

import asyncio
from collections.abc import Iterable, Sequence

from quorate.errors import BadRequest, QuorateError
from quorate.transactions.application.core.life_cycle import LifeCycle
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.core.scopes import Effect
from quorate.transactions.model.commands import LockConflict
from quorate.transactions.model.log import Opening
from quorate.transactions.model.records import Branch, Mode
from quorate.transactions.model.resources import TOPICS, ResourceManager


class Registrar:
    """This process's part of a transaction's record in the log."""

    is_in_log = False
    """True once the transaction's first entry has been sent to the log, even if no response has arrived."""
    opening: Opening | None = None
    """What the first log entry carries. It is fetched before any node hears of the transaction."""
    local: ResourceManager | None = None
    """The database with `mode="local"`, if the transaction uses one. Its commit decides the transaction instead of the log."""
    before_last_call: tuple[str, ...] | None = None
    """The ids of the branches that were registered when this process last called another service, or None if it has called none."""

    def __init__(self, life: LifeCycle, participants: Participants, phases: int = 2, label: str = "", idempotency_key: str = "") -> None:
        self.life = life
        self.participants = participants
        self.phases = phases
        self.label = label
        self.idempotency_key = idempotency_key
        self.branches: dict[str, Branch] = {}
        """The branches that this process has registered, in order."""
        self.refused: list[str] = []
        """The ids of the branches that were registered but had no effect."""
        self.votes: list[str] = []
        """The ids of the branches that voted yes in services that this process has called."""
        self.remote_writes: set[str] = set()
        """The services among those that have written something."""
        self.written_elsewhere: set[str] = set()
        """The digests of the XA databases that the transaction has written through other connections. See `Branches.written`."""
        self.writing = asyncio.Lock()
        """Keeps the log entries in order. In particular, none overtakes the first."""

    @property
    def can_be_decided_here(self) -> bool:
        """True if a local commit can decide the transaction, without the coordinator's log."""
        return not self.is_in_log and self.phases == 2

    def mark_in_log(self) -> None:
        self.is_in_log = True

    def decide_by(self, database: ResourceManager) -> None:
        self.local = database

    def record_remote(self, *, written: Iterable[str] = (), votes: Iterable[str] = (), refused: Iterable[str] = ()) -> None:
        """Records what other services of the transaction have reported."""
        self.written_elsewhere.update(written)
        self.votes.extend(votes)
        self.refused.extend(refused)

    def record_remote_write(self, service: str) -> None:
        self.remote_writes.add(service)
        self.life.scopes.record(Effect(f"a call to {service}"))

    async def fetch_opening(self) -> Opening | None:
        self.opening = self.opening or await self.life.log.opening(self.label, self.idempotency_key)
        return self.opening

    async def announce(self) -> None:
        """Writes the transaction to the log, so that other services can join it."""
        self.before_last_call = tuple(self.branches)
        async with self.writing:
            if not self.is_in_log:
                await self.write_branches([])

    async def register(self, branches: list[Branch]) -> None:
        async with self.writing:
            await self.write_branches(branches)
            self.branches.update((branch.id, branch) for branch in branches)

    async def write_branches(self, branches: list[Branch]) -> None:
        """Registers branches, and begins the transaction in the log if necessary. Raises Closed if it has been decided."""
        life, opening = self.life, None if self.is_in_log or self.local is not None else await self.fetch_opening()
        local = self.local
        if local is not None and not (branches and all(branch.resource_name in (local.name, TOPICS) for branch in branches)):
            raise local_mode_error(local.name)
        if self.is_in_log:
            await life.log.register(life.gid, branches, timeout=life.left)
        elif branches and self.phases == 2 and all(map(self._asks_for_decision, branches)):
            return  # A single log entry will both begin and commit the transaction.
        else:
            self.is_in_log = True
            try:
                await life.log.begin(life.gid, branches, phases=self.phases, lasts=life.left, opening=opening)
            except QuorateError as error:
                self.is_in_log = not error.definite  # The application can catch this error and continue.
                raise

    def _asks_for_decision(self, branch: Branch) -> bool:
        return branch.mode == Mode.XA and self.participants.resources[branch.resource_name].asks_for_decisions

    async def write_lock(self, branch: Branch, keys: Sequence[bytes]) -> int | LockConflict:
        """Makes one attempt to register an AT branch with its row locks. See `CoordinatorLog.lock`."""
        life = self.life
        opening, lasts = (None, None) if self.is_in_log else (await self.fetch_opening(), life.left)
        if self.local is not None:
            raise local_mode_error(self.local.name)
        self.is_in_log = True
        try:
            answer = await life.log.lock(life.gid, branch, keys, lasts=lasts, phases=self.phases, timeout=life.left, opening=opening)
        except asyncio.CancelledError:
            self.branches[branch.id] = branch  # The locks may have been granted, so the rollback must release them.
            raise
        if isinstance(answer, int):
            self.branches[branch.id] = branch
        return answer

    async def store_result(self, branch: str, value: bytes) -> None:
        """Stores the encoded result of an action's function for its handlers. This process keeps a copy, in case the log is unreachable."""
        self.branches[branch] = self.branches[branch]._replace(details=value)
        await self.life.log.store_result(self.life.gid, branch, value, timeout=self.life.left)

    def mark_finished(self, branch: str) -> None:
        """Records that a branch needs no phase two."""
        del self.branches[branch]

    def mark_no_effect(self, branch: str) -> None:
        """Records that a branch definitely had no effect, so there is nothing to compensate."""
        del self.branches[branch]
        self.refused.append(branch)


def local_mode_error(database: str) -> BadRequest:
    """Returns the error for combining a `mode="local"` session with another participant."""
    return BadRequest(
        f'{database} has mode="local", so its session cannot be undone after it commits and can be combined only with messages, '
        f'and not with an idempotency key. Use `@{database}.action` with a `cancel` handler, or mode="at" or "xa"'
    )
