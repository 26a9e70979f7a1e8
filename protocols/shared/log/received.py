"""Entries as peers send them, looked at before anything is done with them: whatever is wrong with them is an InvalidMessage."""

from quorate.protocols.core import FAST, FAST_ROUND, PROPOSED_AGAIN, Configuration, Entry, InvalidMessage, Kind, original
from quorate.protocols.shared.log.packing import unpack

KINDS = frozenset(Kind)
MARKS = {0: 0, PROPOSED_AGAIN: 8, FAST: FAST_ROUND.size}
"""By what may stand beside a kind: how many bytes it takes of the data."""


def unpack_received(blob: bytes, *, marked: bool = False) -> list[Entry]:
    """The entries of a blob, each of which is one that an engine can have made. `marked`: of one that proposes values again."""
    entries = _unpack(blob)
    for entry in entries:
        if entry.kind:
            _check(entry, marked=marked)
    return entries


def unpack_run(blob: bytes, after: int | None, lowest_term: int, highest_term: int) -> list[Entry]:
    """Entries that follow `after` (None: any) without a gap, and whose terms never fall. The hot path of a follower: one look at each."""
    entries = _unpack(blob)
    index = entries[0].index - 1 if after is None and entries else after or 0
    term = lowest_term
    for entry in entries:
        index += 1
        if entry.index != index or entry.term < term:
            raise InvalidMessage(f"entry {entry.index} of term {entry.term} where {index} of term {term} or later should stand")
        term = entry.term
        if entry.kind:
            _check(entry, marked=False)
    if term > highest_term:
        raise InvalidMessage(f"an entry of term {term} from a leader of term {highest_term}")
    return entries


def _unpack(blob: bytes) -> list[Entry]:
    try:
        return unpack(blob)
    except ValueError as problem:
        raise InvalidMessage(str(problem)) from None


def unpack_votes(blob: bytes, first: int, last: int, highest_term: int, gap_max: int) -> list[Entry]:
    """An acceptor's votes in the slots first .. last, in order. At most `gap_max` slots between two can be without one."""
    votes = unpack_received(blob, marked=True)
    before = first - 1
    for vote in votes:
        if not before < vote.index <= min(last, before + 1 + gap_max) or vote.term > highest_term:
            raise InvalidMessage(f"a vote in slot {vote.index}, ballot {vote.term}, after slot {before}, for ballot {highest_term}")
        before = vote.index
    return votes


def _check(entry: Entry, *, marked: bool) -> None:
    """InvalidMessage if its kind is none, or its data not what its kind says."""
    mark = entry.kind & (PROPOSED_AGAIN | FAST)
    if entry.kind ^ mark not in KINDS or mark not in MARKS or (mark and not marked) or len(entry.data) < MARKS[mark]:
        raise InvalidMessage(f"entry {entry.index} is of kind {entry.kind}, with {len(entry.data)} bytes")
    if entry.kind ^ mark == Kind.CONFIGURATION:
        try:
            configuration = Configuration.decode(original(entry).data, entry.index)
        except ValueError as problem:
            raise InvalidMessage(f"entry {entry.index}: {problem}") from None
        count, numbers = len(configuration.members), {member.number for member in configuration.members}
        if not configuration.voters or len(numbers) < count or len(set(configuration.names)) < count:
            raise InvalidMessage(f"entry {entry.index} names no voter, or a member twice")
