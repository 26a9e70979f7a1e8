"""Searches for an order of transfers and reads that respects real time and in which every read reflects the transfers before it.

Transfers commute, so only the set of transfers between two reads matters, and a set of transfers whose net effect is zero can be postponed.
The search therefore advances from read to read. A transfer must precede the next read if it returned before that read was invoked, or
before another transfer that precedes the read was invoked. To these required transfers, the search adds the smallest sets of concurrent or
indeterminate transfers that account for the remaining difference in balances. The search is iterative and never visits a state twice. A
state is the set of reads and transfers ordered so far.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.verdict import BudgetMeter, OutOfBudget

SETS_MAX = 4_000
"""The maximum number of transfer sets tried between two reads. Reaching this limit takes tens of milliseconds. The search then continues
with other orders, but it can no longer prove that no valid order exists.
"""

Vector = tuple[int, ...]
NEVER = 1 << 62


@dataclass(frozen=True, slots=True)
class Transfer:
    operation: Operation
    change: Vector

    @property
    def returned(self) -> int:
        """The position of the transfer's return in the history. It is `NEVER` if the transfer's outcome is unknown, in which case the
        transfer need not take effect.
        """
        operation = self.operation
        return operation.returned if operation.outcome is Outcome.OK and operation.returned is not None else NEVER


@dataclass(frozen=True, slots=True)
class Read:
    operation: Operation
    balances: Vector

    @property
    def returned(self) -> int:
        return self.operation.returned or 0


@dataclass(slots=True)
class SearchState:
    """A state of the search: the reads and transfers ordered so far (as bit sets), and the resulting balances."""

    reads: int
    transfers: int
    balances: Vector
    last: Read | None


class OrderSearch:
    """A search for a valid order of transfers and reads. If there is no such order, the `stuck` attribute holds the state after the longest
    valid prefix.
    """

    def __init__(self, initial_balances: Vector, transfers: Sequence[Transfer], reads: Sequence[Read], meter: BudgetMeter) -> None:
        self._reads = sorted(reads, key=lambda read: read.operation.called)
        known = sorted((t for t in transfers if t.returned != NEVER), key=lambda transfer: transfer.operation.called)
        self._known_count = len(known)
        self._transfers = known + sorted((t for t in transfers if t.returned == NEVER), key=lambda transfer: transfer.operation.called)
        self._meter = meter
        self._seen: set[tuple[int, int]] = set()
        self._incomplete_reason = ""
        """The reason why some sets of transfers were not tried, or an empty string if the search has been exhaustive."""
        self.stuck = SearchState(0, 0, initial_balances, None)

    @property
    def states(self) -> int:
        return len(self._seen)

    def run(self) -> bool:
        """Returns True if a valid order exists. Raises OutOfBudget if the search is inconclusive."""
        everything = (1 << len(self._reads)) - 1
        state = self.stuck
        best = 0
        path = [self._after(state)]
        while state.reads != everything:
            self._meter.check("searching for an order of transfers and reads", len(self._seen))
            following = next(path[-1], None)
            if following is None:
                path.pop()
                if not path and self._incomplete_reason:
                    raise OutOfBudget(self._incomplete_reason)
                if not path:
                    return False
                continue
            if (following.reads, following.transfers) in self._seen:
                continue
            self._seen.add((following.reads, following.transfers))
            state = following
            if len(path) > best:
                best, self.stuck = len(path), state
            path.append(self._after(state))
        return True

    def next_reads(self, state: SearchState) -> list[Read]:
        """Returns the reads that can come next in the order, sorted by return position. A read can come next if it was invoked before every
        other remaining read returned.
        """
        reads, end = [], NEVER
        for index in range(_first_clear(state.reads), len(self._reads)):
            read = self._reads[index]
            if read.operation.called > end:
                break
            if not state.reads >> index & 1:
                reads.append(read)
                end = min(end, read.returned)
        return sorted(reads, key=lambda read: read.returned)

    def pending_transfers(self, state: SearchState, before: int) -> list[int]:
        """Returns the indices of the remaining transfers that were invoked before the given position in the history."""
        found = []
        for start, stop in ((_first_clear(state.transfers), self._known_count), (self._known_count, len(self._transfers))):
            for index in range(start, stop):
                if self._transfers[index].operation.called > before:
                    break
                if not state.transfers >> index & 1:
                    found.append(index)
        return found

    def transfers_at(self, indices: Sequence[int]) -> list[Operation]:
        return [self._transfers[index].operation for index in indices]

    def _after(self, state: SearchState) -> Iterator[SearchState]:
        reads = self.next_reads(state)
        candidates = self.pending_transfers(state, min((read.returned for read in reads), default=NEVER))
        gaps = []
        for read in reads:
            needed = frozenset(index for index in candidates if self._transfers[index].returned < read.operation.called)
            wanted = tuple(after - before for after, before in zip(read.balances, state.balances))
            gaps.append((read, needed, wanted))
            if not needed and not any(wanted):
                gaps = gaps[-1:]  # The read matches the current balances, so placing it next cannot rule out a valid order.
                break
        for read, needed, wanted in gaps:
            place = self._place(read, state)
            for chosen in self._sets(wanted, candidates, needed):
                transfers = state.transfers
                for index in chosen:
                    transfers |= 1 << index
                yield SearchState(state.reads | 1 << place, transfers, read.balances, read)

    def _place(self, read: Read, state: SearchState) -> int:
        index = _first_clear(state.reads)
        while self._reads[index] is not read:
            index += 1
        return index

    def _sets(self, wanted: Vector, candidates: list[int], needed: frozenset[int]) -> Iterator[frozenset[int]]:
        """Yields sets of candidate transfers, smallest set first. Each set includes the required transfers (`needed`) and produces the
        required balance changes (`wanted`).
        """
        sets = [self._closed(needed, candidates)]
        seen = set(sets)
        for chosen in sets:  # The list grows during iteration.
            rest = list(wanted)
            for index in chosen:
                for account, change in enumerate(self._transfers[index].change):
                    rest[account] -= change
            if not any(rest):
                yield chosen
                continue
            touching = self._branch_candidates(rest, [index for index in candidates if index not in chosen])
            for index in touching:
                larger = self._closed(chosen | {index}, candidates)
                if larger not in seen:
                    seen.add(larger)
                    sets.append(larger)
            if len(sets) > SETS_MAX:
                self._incomplete_reason = f"{len(candidates)} concurrent or indeterminate transfers allow too many combinations"
                return

    def _branch_candidates(self, rest: list[int], left: list[int]) -> list[int]:
        """Returns the transfers to try next. Returns an empty list if the remaining transfers (`left`) cannot produce the outstanding
        balance changes (`rest`).

        Among the accounts whose balance still needs to change, this method picks the account with the fewest transfers and returns those
        transfers. Every solution must contain at least one of them.
        """
        choices: list[list[int]] = [[] for _ in rest]
        gains, losses = [0] * len(rest), [0] * len(rest)
        for index in left:
            for account, change in enumerate(self._transfers[index].change):
                if change > 0:
                    gains[account] += change
                    choices[account].append(index)
                elif change < 0:
                    losses[account] += change
                    choices[account].append(index)
        if any(not losses[account] <= wanted <= gains[account] for account, wanted in enumerate(rest)):
            return []
        return min((choices[account] for account, wanted in enumerate(rest) if wanted), key=len)

    def _closed(self, chosen: frozenset[int], candidates: list[int]) -> frozenset[int]:
        """Extends the chosen transfers with every candidate that must precede them. A candidate must precede a transfer if it returned
        before that transfer was invoked.
        """
        latest = max((self._transfers[index].operation.called for index in chosen), default=-1)
        return chosen.union(index for index in candidates if self._transfers[index].returned < latest)


def _first_clear(bits: int) -> int:
    return (~bits & (bits + 1)).bit_length() - 1
