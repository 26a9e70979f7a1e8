"""Combines the remains of one group from several directories into one snapshot and one log without gaps.

Invariant: if intact copies of a majority of the voters are among the remains, the result has every committed entry. The rules are those
by which a new leader finds these entries: Raft 5.3 and 5.4.1 for the engines that replicate a log, and phase 1 for the Paxos engines.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import count, takewhile

from quorate.cluster.backup.copies import DirectoryCopy, Fragment, SnapshotFile
from quorate.protocols.core import NO_ORIGIN, Entry, Kind
from quorate.protocols.fastpaxos.votes import Round, Vote, vote_of

SLOT_ENGINES = ("multipaxos", "fastpaxos")
"""The engines that decide each slot by itself, so that no single log needs to have all committed entries."""


@dataclass(slots=True)
class CombinedLog:
    """A snapshot, the entries that follow it, and the directories that they come from."""

    base: SnapshotFile | None = None
    entries: list[Entry] = field(default_factory=list)
    used: list[DirectoryCopy] = field(default_factory=list)

    @property
    def base_index(self) -> int:
        return self.base.snapshot.index if self.base else 0

    @property
    def last_index(self) -> int:
        return self.base_index + len(self.entries)

    @property
    def rank(self) -> tuple[int, int]:
        return self.term_at(self.last_index), self.last_index

    def term_at(self, index: int) -> int:
        if index > self.base_index:
            return self.entries[index - self.base_index - 1].term
        return self.base.snapshot.term if self.base else 0


def combine(group: str, copies: Sequence[DirectoryCopy], engine: str) -> CombinedLog:
    """Returns the most complete log. The snapshot of a diverged replica is used only if nothing else reaches as far."""
    copies = [copy for copy in copies if group in copy.groups]
    files = [(copy, file) for copy in copies for file in copy.groups[group].snapshots]
    fragments = [(copy, fragment) for copy in copies for fragment in copy.groups[group].fragments]

    def starting_from(candidates: list[tuple[DirectoryCopy, SnapshotFile]]) -> CombinedLog:
        log = CombinedLog()
        if candidates:
            copy, log.base = max(candidates, key=lambda pair: pair[1].snapshot.index)
            log.used.append(copy)
        (_pick_votes if engine in SLOT_ENGINES else _splice)(log, fragments)
        return log

    trusted = starting_from([(copy, file) for copy, file in files if not file.is_suspect])
    return starting_from(files) if any(file.snapshot.index > trusted.last_index for _, file in files) else trusted


def _splice(log: CombinedLog, fragments: list[tuple[DirectoryCopy, Fragment]]) -> None:
    """Keeps continuing the log with the most up-to-date fragment that fits it."""
    fragments = sorted(fragments, key=lambda pair: _rank(pair[1]), reverse=True)
    while True:
        for copy, fragment in takewhile(lambda pair: _rank(pair[1]) > log.rank, fragments):
            if _fits(log, fragment, is_alone=copy.directory.is_alone):
                entries = [entry for entry in fragment.entries if entry.index > log.base_index]
                log.entries[entries[0].index - log.base_index - 1 :] = entries
                log.used.append(copy)
                break
        else:
            return


def _rank(fragment: Fragment) -> tuple[int, int]:
    return fragment.entries[-1].term, fragment.entries[-1].index


def _fits(log: CombinedLog, fragment: Fragment, *, is_alone: bool) -> bool:
    """Returns True if the entries before the fragment are known to be those of the log (Raft 5.3, log matching)."""
    first = fragment.entries[0]
    if first.index > log.last_index + 1 or fragment.entries[-1].index <= log.base_index:
        return False
    if first.index <= log.base_index:
        return fragment.entries[log.base_index - first.index].term == log.term_at(log.base_index)
    if first.index <= log.last_index and first.term == log.term_at(first.index):
        return True
    if fragment.previous_term is not None:
        return fragment.previous_term == log.term_at(first.index - 1)
    # The unreadable batch before the fragment may have replaced entries. A leader never replaces its own entries.
    return is_alone or first.term == log.term_at(first.index - 1)


def _pick_votes(log: CombinedLog, fragments: list[tuple[DirectoryCopy, Fragment]]) -> None:
    """Fills each slot with the most frequent value of its highest round (Fast Paxos 2.2), up to the first slot without a vote."""
    slots: defaultdict[int, dict[Vote, list[tuple[DirectoryCopy, Entry]]]] = defaultdict(dict)
    for copy, fragment in fragments:
        for entry in fragment.entries:
            slots[entry.index].setdefault(vote_of(entry), []).append((copy, entry))
    strongest: dict[int, tuple[tuple[Round, int], int]] = {}
    for slot in takewhile(slots.__contains__, count(log.base_index + 1)):
        strengths = {vote: (vote.round, len({copy.directory.storage for copy, _ in cast})) for vote, cast in slots[slot].items()}
        vote = max(strengths, key=strengths.__getitem__)
        copy, entry = slots[slot][vote][0]
        log.entries.append(entry)
        if copy not in log.used:
            log.used.append(copy)
        if entry.origin not in strongest or strengths[vote] > strongest[entry.origin][0]:
            strongest[entry.origin] = strengths[vote], slot
    for position, entry in enumerate(log.entries):
        # In a fast round, acceptors can put one value into different slots. It can have won only the slot with its strongest support.
        if entry.origin != NO_ORIGIN and strongest[entry.origin][1] != entry.index:
            log.entries[position] = Entry(entry.index, entry.term, NO_ORIGIN, Kind.NOOP, b"")
