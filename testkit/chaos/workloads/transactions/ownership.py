"""Distinguishes the transactions of a chaos run from those of other applications, and ends the run's transactions that remain.

Invariant: the random part of every gid of a run begins with the run's ID. A branch in a participant can therefore be attributed even if the
coordinator has no record of its transaction.
"""

from secrets import token_hex

from quorate.errors import Unavailable
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.log import CALL_TIMEOUT_S
from quorate.transactions.model.records import RESOLUTIONS, BranchState, State, TransactionRecord

TIME_DIGIT_COUNT = 12
"""The number of digits that precede the random part of a gid."""
REASON = "the chaos run has ended and discarded its data"


def marked_id(run_id: str, byte_count: int) -> str:
    """Returns random hexadecimal digits that begin with the run's ID, for the `make_id` argument of a `Coordinator`."""
    return run_id + token_hex(byte_count)[len(run_id) :]


def belongs_to(run_id: str, gid: str) -> bool:
    return gid.startswith(run_id, TIME_DIGIT_COUNT)


def declared_name(run_id: str, database: str) -> str:
    """Returns the name under which a run declares a database. It is unique, because recovery matches some branches by name alone."""
    return f"chaos_{run_id}_{database}"


async def unfinished_of(run_id: str, log: Administration) -> list[TransactionRecord]:
    return [each async for each in log.unfinished() if belongs_to(run_id, each.gid)]


async def end_transactions(run_id: str, log: Administration) -> None:
    """Ends a run's transactions after its applications and databases are gone. Raises Unavailable while some of them remain.

    The nodes finish the branches in groups. No process could ever finish a branch in a discarded database, so it is resolved.
    """
    for transaction in await unfinished_of(run_id, log):
        if transaction.state == State.ACTIVE:
            await log.decide(transaction.gid, commit=False, reason=REASON, timeout=CALL_TIMEOUT_S)
            continue
        for branch in transaction.branches:
            is_orphan = branch.state == BranchState.OPEN and branch.resource.startswith(declared_name(run_id, ""))
            if is_orphan or branch.state == BranchState.HEURISTIC:
                await log.resolve(transaction.gid, branch.id, RESOLUTIONS[transaction.state] + REASON)
    if left := await unfinished_of(run_id, log):
        raise Unavailable(f"{len(left)} transactions are unfinished; see `quorate transactions show {left[0].gid}`")
