"""Validates the entries that peers send before they are used. Any defect raises InvalidMessage."""

from typing import Final

from quorate.protocols.core import FAST, FAST_ROUND, PROPOSED_AGAIN, Configuration, Entry, InvalidMessage, Kind, original
from quorate.protocols.shared.log.packing import unpack

KINDS: Final = frozenset(Kind)
FLAG_PREFIX_BYTES = {0: 0, PROPOSED_AGAIN: 8, FAST: FAST_ROUND.size}
"""The number of bytes that each flag in `Entry.kind` adds to the start of the entry's data."""


def unpack_received(blob: bytes, *, marked: bool = False) -> list[Entry]:
    """Returns the validated entries in a blob. If `marked` is True, the flags `PROPOSED_AGAIN` and `FAST` are allowed."""
    entries = _unpack(blob)
    for entry in entries:
        if entry.kind:
            _check(entry, marked=marked)
    return entries


def unpack_run(blob: bytes, after: int | None, lowest_term: int, highest_term: int) -> list[Entry]:
    """Returns the entries in a blob, after checking that their indexes are consecutive and that their terms never decrease.

    `after` is the index that precedes the first entry. If it is None, the first entry may have any index. This is the follower's hot path,
    so each entry is visited only once.
    """
    entries = _unpack(blob)
    index = entries[0].index - 1 if after is None and entries else after or 0
    term = lowest_term
    for entry in entries:
        index += 1
        if entry.index != index or entry.term < term:
            raise InvalidMessage(f"expected entry {index} of term {term} or later, got entry {entry.index} of term {entry.term}")
        term = entry.term
        if entry.kind:
            _check(entry, marked=False)
    if term > highest_term:
        raise InvalidMessage(f"received an entry of term {term}, which is higher than the leader's own term, {highest_term}")
    return entries


def _unpack(blob: bytes) -> list[Entry]:
    try:
        return unpack(blob)
    except ValueError as problem:
        raise InvalidMessage(str(problem)) from None


def unpack_votes(blob: bytes, first: int, last: int, highest_term: int, gap_max: int) -> list[Entry]:
    """Returns an acceptor's votes for the slots `first` to `last`, in order. At most `gap_max` consecutive slots may have no vote."""
    votes = unpack_received(blob, marked=True)
    before = first - 1
    for vote in votes:
        if not before < vote.index <= min(last, before + 1 + gap_max) or vote.term > highest_term:
            raise InvalidMessage(
                f"the report for ballot {highest_term} has an invalid vote (slot {vote.index}, ballot {vote.term}): expected a "
                f"slot from {before + 1} to {min(last, before + 1 + gap_max)} and a ballot of at most {highest_term}"
            )
        before = vote.index
    return votes


def _check(entry: Entry, *, marked: bool) -> None:
    """Raises InvalidMessage if the entry's kind is unknown or its data does not match its kind."""
    mark = entry.kind & (PROPOSED_AGAIN | FAST)
    if (
        entry.kind ^ mark not in KINDS
        or mark not in FLAG_PREFIX_BYTES
        or (mark and not marked)
        or len(entry.data) < FLAG_PREFIX_BYTES[mark]
    ):
        raise InvalidMessage(
            f"entry {entry.index} has an invalid kind, or too little data for its kind (kind {entry.kind}, {len(entry.data)} bytes)"
        )
    if entry.kind ^ mark == Kind.CONFIGURATION:
        try:
            configuration = Configuration.decode(original(entry).data, entry.index)
        except ValueError as problem:
            raise InvalidMessage(f"entry {entry.index} is invalid: {problem}") from None
        count, numbers = len(configuration.members), {member.number for member in configuration.members}
        if not configuration.voters or len(numbers) < count or len(set(configuration.names)) < count:
            raise InvalidMessage(
                f"the configuration in entry {entry.index} is invalid: it must have at least one voter and no duplicate members"
            )
