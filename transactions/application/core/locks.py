"""Holds the locks that are released inside a transaction, or that enclose it, until its outcome has been applied.

Invariant: a transaction commits only while it holds every lock that it has retained. It releases them when no branch that this process has
added or called is left to finish.
"""

from collections.abc import Sequence
from random import Random

from quorate.errors import BadRequest
from quorate.retained_locks import LockKeeper, RetainedLocks, enclosing_locks, stale_snapshot_error
from quorate.transactions.application.core.life_cycle import LifeCycle
from quorate.transactions.application.core.open_transactions import ENDING_WAIT_S
from quorate.transactions.application.core.registrar import Registrar
from quorate.transactions.application.core.responses import is_ending
from quorate.transactions.application.core.scopes import Scope, Stage

PATIENCE = (1 / 3, 2 / 3)
"""The range of the share of its remaining time for which a transaction endures a possible deadlock. The jitter lets one party survive."""

_by_gid: dict[str, list[RetainedLocks]] = {}


def locks_of(gid: str) -> Sequence[RetainedLocks]:
    """Returns what a transaction retains in this process. Its handlers and its further requests would otherwise wait for those locks."""
    return tuple(_by_gid.get(gid, ()))


class TransactionLocks(LockKeeper):
    """The locks of this process's share of a transaction."""

    def __init__(self, registrar: Registrar) -> None:
        self._registrar = registrar
        self._life = registrar.life
        self._retained = RetainedLocks()
        _by_gid.setdefault(self._life.gid, []).append(self._retained)

    def available(self) -> Sequence[RetainedLocks]:
        # A task that has outlived the block must wait until the outcome is visible, unless the rollback may be waiting for that task.
        scopes = self._life.scopes
        is_awaited = scopes.stage is Stage.REVOKED and bool(scopes.children)
        return locks_of(self._life.gid) if scopes.stage < Stage.CLOSED or is_awaited or is_ending.get() else ()

    def check_new_lock(self, lock: str, *, is_exclusive: bool) -> None:
        if is_exclusive and self._running_action() is None and any(each.has_snapshot for each in list(self._life.scopes.sessions)):
            raise stale_snapshot_error(lock)

    def retaining(self) -> RetainedLocks | None:
        # An action that has committed all its work needs no lock. Two sagas that lock accounts in opposite orders would deadlock.
        action = self._running_action()
        return self._retained if action is None or action.has_added_work else None

    def patience_s(self) -> float:
        return Random(self._life.gid).uniform(*PATIENCE) * (self._life.until - self._life.log.loop.time())

    def _running_action(self) -> Scope | None:
        return next((scope for scope in self._life.scopes.enclosing() if scope.compensated_action and scope.effects is not None), None)

    def check_held(self) -> None:
        """Raises LockLost unless the transaction may commit. The locks around its block may have to outlast that block too."""
        for lock in enclosing_locks():
            self._retained.add(lock)
        self._retained.check_held()

    async def release(self, *, is_finished: bool) -> None:
        """Releases the locks. Unless all branches are known to be finished, this happens in the background, once they are."""
        if is_finished:
            await self._release()
        else:
            self._registrar.participants.transactions.follow(self._life, self._release_when_finished())

    async def _release(self) -> None:
        (shares := _by_gid[self._life.gid]).remove(self._retained)
        if not shares:
            del _by_gid[self._life.gid]
        await self._retained.release()

    async def _release_when_finished(self) -> None:
        try:
            await self._life.wait_for_branches({*self._registrar.branches, *self._registrar.votes}, self._is_worth_waiting)
        finally:
            await self._release()

    def _is_worth_waiting(self) -> bool:
        # Even without a lock so far, a task that has outlived the block might still release one.
        are_all_lost = bool(self._retained) and not any(lock.is_valid for lock in self._retained.all())
        return not are_all_lost and self._life.log.loop.time() < self._life.until + ENDING_WAIT_S


class RunLocks(LockKeeper):
    """Refuses locks in the function of a durable saga, which no process keeps running."""

    def __init__(self, life: LifeCycle) -> None:
        self._life = life

    def check_new_lock(self, lock: str, *, is_exclusive: bool) -> None:
        if self._life.scopes.stage is Stage.OPEN and not any(self._life.scopes.enclosing()):
            refusal = BadRequest(
                f"the function of a durable saga cannot hold {lock}, because a run can pause or move to another process at any step; "
                "acquire it inside a step, or declare the saga with `concurrency`"
            )
            self._life.fail(refusal)
            raise refusal
