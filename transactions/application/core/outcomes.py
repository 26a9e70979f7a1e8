"""Finds the outcome of a transaction from its id.

Invariant: every outcome other than `UNKNOWN` rests on a record. A transaction can commit without an entry in the coordinator's log, so the
absence of an entry proves nothing.
"""

import asyncio
from contextlib import suppress

from quorate.errors import BadRequest, QuorateError
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.topics.topics import Topics
from quorate.transactions.model.commands import Decision
from quorate.transactions.model.encoding import Forgotten
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import OUTCOMES
from quorate.transactions.model.resources import BranchId, DecidingResource
from quorate.transactions.model.verdicts import POLL_BACKOFF_S, wait_for_verdict


async def find_outcome(log: CoordinatorLog, participants: Participants, topics: Topics, gid: str, *, timeout: float) -> Outcome:
    """Asks the coordinator, and then everything else that can decide a transaction. See `Coordinator.outcome`."""
    logged = await log.outcome(gid, timeout=timeout)
    if isinstance(logged, Decision):
        outcome = OUTCOMES[logged.state]
    elif (own := log.own_outcomes.get(gid)) is not None:
        outcome = own if isinstance(own, Outcome) else await own()
    elif (state := await topics.outcome(gid)) is not None:
        outcome = OUTCOMES[state]  # The transaction may have entered the log since the first query.
        recorded = Outcome.UNKNOWN if outcome is Outcome.UNDECIDED else await _in_databases(log, participants, gid, timeout=timeout)
        if recorded not in (outcome, Outcome.UNKNOWN):
            outcome = Outcome.MIXED  # An operator has published or dropped the messages against the database's decision.
    else:
        outcome = await _in_databases(log, participants, gid, timeout=timeout)
    if outcome is Outcome.UNKNOWN and isinstance(logged, Forgotten):
        raise BadRequest(f"transaction {gid} is too old; its outcome is no longer retained")
    if outcome in (Outcome.COMMITTED, Outcome.ROLLED_BACK):
        until = asyncio.get_running_loop().time() + timeout
        outcome = (await wait_for_verdict(log, gid, outcome, finished={}, wait_s=timeout)).outcome
        while outcome is Outcome.ROLLED_BACK and (gid in participants.late_steps or participants.transactions.in_action(gid)):
            if asyncio.get_running_loop().time() >= until:
                return Outcome.ROLLING_BACK  # Only this process knows that a step must be compensated again.
            await asyncio.sleep(POLL_BACKOFF_S.first)
    return outcome


async def _in_databases(log: CoordinatorLog, participants: Participants, gid: str, *, timeout: float) -> Outcome:
    """Looks for the record of a local commit in the declared databases. A database that does not respond has no such record to show."""
    for database in participants.databases:
        if isinstance(database, DecidingResource) and database.settles:
            with suppress(QuorateError, TimeoutError):
                async with asyncio.timeout(timeout):
                    await participants.open(database, log.id)
                    if (has_committed := await database.recorded_commit(BranchId(log.id, gid, database.name))) is not None:
                        return Outcome.COMMITTED if has_committed else Outcome.ROLLED_BACK
    return Outcome.UNKNOWN
