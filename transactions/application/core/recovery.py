"""Looks after this process's databases: finds branches that a failover has brought back, and deletes the records of old transactions.

A replica that is promoted can have the first phase of a branch but not the second. The coordinator has already marked that branch as
finished, so only the database shows that it is not.

Invariant: a branch is finished only according to a decision that the coordinator has recorded, and a record is deleted only if it is older
than the horizon that the coordinator reports. This process's clock plays no part.
"""

import asyncio
import re
import shlex
from contextlib import suppress

from quorate.errors import QuorateError, Unavailable
from quorate.logs import application_logger, warn_once
from quorate.tasks import cancel_all, wait_until_set
from quorate.transactions.application.core.participants import BackgroundService, Participants
from quorate.transactions.model.commands import RESOLVED, AlreadyDecided, ShowResult
from quorate.transactions.model.log import CALL_TIMEOUT_S, CoordinatorLog
from quorate.transactions.model.records import AS_DECIDED, COMMITTED, Mode, State
from quorate.transactions.model.resources import BranchId, DatabaseResource
from quorate.transactions.model.status_report import REASSIGNMENT_ADVICE, PendingBranch

SCAN_INTERVAL_S = 2.0
"""The interval at which a database's unfinished branches are listed, and at which an unreachable database is opened again."""
SCANS_BETWEEN_QUERIES_MAX = 16
"""The coordinator is asked about a branch in its second scan, and then at doubling intervals of up to this many scans."""
CLEANUP_INTERVAL_S = 600.0
"""The interval between cleanups of old records."""
STOP_WAIT_S = 5.0
"""How long `stop` waits for a statement that is in progress. SQLAlchemy logs an error if a statement is cancelled."""
EXAMINED_MAX = 100
"""The number of the oldest unfinished transactions that are checked for a database that has moved."""
MOVED = (
    "This process's databases have other identities. If one has been moved or renamed, run the application once with the database at its "
    "old place. Or list the branches with `quorate transactions`, finish each by hand, and record that with a command like this one. For "
    "an embedded coordinator, stop the program and add `--data` with its directory"
)
_IDENTITY = re.compile(r":[0-9a-f]{12}\b")


class Recovery(BackgroundService):
    """Runs a scan and a cleanup task for each database, so that one database cannot delay the others."""

    def __init__(self, log: CoordinatorLog, participants: Participants) -> None:
        self._log = log
        self._participants = participants
        self._stopping = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def start(self) -> None:
        databases = self._participants.databases
        self._tasks = [asyncio.create_task(work(database)) for database in databases for work in (self._keep_scanning, self._keep_cleaning)]
        if databases:
            self._tasks.append(asyncio.create_task(self._watch_for_moves()))

    async def stop(self) -> None:
        self._stopping.set()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=STOP_WAIT_S)
            await cancel_all(*self._tasks)

    async def _pause(self, seconds: float) -> bool:
        """Waits, and returns False if the service is stopping."""
        await wait_until_set(self._stopping, seconds)
        return not self._stopping.is_set()

    async def _keep_scanning(self, database: DatabaseResource) -> None:
        scan_counts: dict[BranchId, int] = {}
        logged = ""
        while await self._pause(SCAN_INTERVAL_S):
            try:
                await self._participants.open(database, self._log.id)
                if database.may_fail_over:
                    await self._participants.verify(database, self._log.id)
                    found = await database.unfinished(self._log.id)
                    scan_counts = {branch: scan_counts.get(branch, 0) + 1 for branch in found}
                    await self._finish_all(database, [branch for branch in found if _is_due(scan_counts[branch])])
            except Unavailable:  # The application reports an outage when it uses the database or the cluster.
                scan_counts = dict.fromkeys(scan_counts, 1)
            except QuorateError as error:
                if logged != str(error):
                    application_logger().warning("cannot look for unfinished branches", database=database.name, reason=str(error))
                logged = str(error)

    async def _finish_all(self, database: DatabaseResource, branches: list[BranchId]) -> None:
        outcomes: dict[BranchId, State | None] = {}  # None means that the coordinator has no record of the transaction.
        for branch in branches:
            if self._stopping.is_set():
                return
            match await self._log.look_up(branch.gid):
                case ShowResult(transaction=record):
                    if any(each.id == branch.branch and each.state == AS_DECIDED.get(record.state) for each in record.branches):
                        outcomes[branch] = record.state
                case AlreadyDecided(state=decided, reason=reason):
                    if not reason.startswith(RESOLVED):  # Otherwise, an operator may have settled the branch in another way.
                        outcomes[branch] = decided
                case _:
                    outcomes[branch] = None
        # A branch can have ended normally since the scan. Only a list that is newer than the coordinator's answers shows what came back.
        remaining = await database.unfinished(self._log.id) if outcomes else {}
        unknown = []
        for branch, state in outcomes.items():
            if branch not in remaining or self._stopping.is_set():
                continue
            if state is None:
                unknown.append(branch)
            else:
                await self._finish(database, branch, remaining[branch], state)
        if unknown:
            application_logger().error(
                "branches are unfinished, but the coordinator has no record of their outcome; run `quorate transactions doctor`",
                database=database.name,
                count=len(unknown),
                first=str(unknown[0]),
            )

    async def _finish(self, database: DatabaseResource, branch: BranchId, mode: Mode, state: State) -> None:
        fields = {"database": database.name, "gid": branch.gid, "branch": branch.branch, "commit": state == COMMITTED}
        try:
            difference = await database.finish_again(branch, mode, commit=state == COMMITTED)
        except QuorateError as error:
            application_logger().warning("could not finish a branch that the database has brought back", **fields, reason=str(error))
            return
        if difference:
            application_logger().error("rollback is incomplete", **fields, difference=difference)
        else:
            application_logger().warning("finished a branch that the database had brought back", **fields)

    async def _watch_for_moves(self) -> None:
        """Warns of branches that wait for a database like this process's. A move involves a restart, so the checks become rare."""
        delay_s = SCAN_INTERVAL_S
        while await self._pause(delay_s):
            delay_s = min(2 * delay_s, CLEANUP_INTERVAL_S)
            with suppress(QuorateError):
                report = await self._log.unfinished_report("", EXAMINED_MAX, CALL_TIMEOUT_S)
                for each in report.shown:
                    for pending in each.awaited:
                        if pending.worker_count == 0 and self._has_other_identity(pending):
                            gid, outcome = each.transaction.gid, "committed" if each.transaction.state == COMMITTED else "rolled-back"
                            command = shlex.join(("quorate", "transactions", "resolve", gid, pending.branch, outcome, "--reason", "moved"))
                            warn_once(f"{pending.participant} has waiting branches: {pending.reason}. {MOVED}", gid=gid, command=command)

    def _has_other_identity(self, pending: PendingBranch) -> bool:
        """Returns True if the branch needs another identity than its database has here.

        That no process offers the branch proves nothing, because the leader may not have heard of this process yet.
        """
        participants, (kind, _, name) = self._participants, pending.participant.partition(" ")
        if kind == "action" and name in participants.actions:
            name = participants.actions[name].database
        elif kind != "database":
            return False
        databases = [each for each in participants.databases if each.name == name]
        needed = REASSIGNMENT_ADVICE.sub("", pending.error)  # The advice names this process's identities.
        is_comparable = _IDENTITY.search(needed) is not None and all(map(participants.is_open, databases))
        return is_comparable and any(each.identity not in needed for each in databases)

    async def _keep_cleaning(self, database: DatabaseResource) -> None:
        while True:
            # The next cleanup finds any records that cannot be deleted now. A cluster whose upgrade is unfinished has no horizon.
            with suppress(QuorateError):
                if self._participants.is_open(database):
                    horizon_ms, kept = await self._log.cleanup_horizon()
                    while horizon_ms and await database.remove_old(horizon_ms, kept) and not self._stopping.is_set():
                        pass
            if not await self._pause(CLEANUP_INTERVAL_S):
                return


def _is_due(scan_count: int) -> bool:
    return scan_count > 1 and (scan_count.bit_count() == 1 or scan_count % SCANS_BETWEEN_QUERIES_MAX == 0)
