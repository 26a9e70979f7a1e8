"""The checker's record of the committed log. Each entry is recorded the first time that any node commits it.

An index is decided only once. Every later commit, snapshot, read and acknowledgement is compared with this log, so agreement between the
committed prefixes of all nodes can be checked one entry at a time.
"""

from itertools import pairwise

from quorate.protocols.core import NO_ORIGIN, Configuration, Entry, Kind
from quorate.testkit.engine_simulator.world.machine import chain


class Violation(AssertionError):
    """An invariant was violated. `invariant` is the invariant's name. Two violations of the same invariant count as the same failure."""

    def __init__(self, invariant: str, detail: str) -> None:
        super().__init__(f"{invariant}: {detail}")
        self.invariant = invariant
        self.detail = detail


COMMITTED_PREFIXES = "all nodes commit the same entry at each index"
APPLIED_ONCE = "each proposal is applied at most once"
REFUSED_IS_DEFINITE = "a refused proposal is never committed"


class CommittedLog:
    """The checker's record of the committed log. It holds the term, proposal ID and digest of each entry, by index. Index 0 stands for the
    empty log.
    """

    def __init__(self, bootstrap: Configuration) -> None:
        self.terms = [0]
        self.decided_in = [0]
        """The term in which each entry was committed, which may be later than the entry's own term.

        Every leader of a later term must hold the entry. A leader of an earlier term may lack the entry, even if it is elected after the
        commit.
        """
        self.digests = [0]
        self._entries: list[tuple[int, int, bytes]] = [(0, 0, b"")]
        self._origins: dict[int, int] = {}
        self._refused: set[int] = set()  # used only for membership tests, never iterated
        self.configuration = bootstrap
        """The last committed configuration."""
        self._earlier: list[Configuration] = []
        self.alpha = 0
        """The number of slots between a configuration entry and the first slot in which that configuration takes effect."""

    @property
    def end(self) -> int:
        return len(self.terms) - 1

    def governing(self, index: int) -> Configuration:
        """Returns the configuration that is in effect at `index`, based on the entries that have been committed so far."""
        configuration = self.configuration
        for earlier in reversed(self._earlier):
            if configuration.index + self.alpha <= index:
                break
            configuration = earlier
        return configuration

    def replacements(self) -> list[tuple[Configuration, Configuration, int]]:
        """Returns a triple for each superseded configuration: the configuration, its successor, and the last index at which it is in
        effect.
        """
        all_of_them = [*self._earlier, self.configuration]
        return [(one, following, following.index + self.alpha - 1) for one, following in pairwise(all_of_them)]

    def origin(self, index: int) -> int:
        """Returns the proposal ID (`Entry.origin`) of the entry that is committed at `index`."""
        return self._entries[index][0]

    def commit(self, entry: Entry, who: str, term: int) -> bool:
        """Records that a node in `term` has committed `entry`. Returns True if no node had committed the entry before."""
        index = entry.index
        known = (entry.origin, entry.kind, entry.data)
        if index < len(self.terms):
            if self.terms[index] != entry.term or self._entries[index] != known:
                mine = f"term {entry.term} {known}"
                raise Violation(
                    COMMITTED_PREFIXES,
                    f"{who} commits an entry of {mine} at index {index}, but a different entry of term {self.terms[index]} "
                    f"{self._entries[index]} is already committed there",
                )
            return False
        if index != len(self.terms):
            raise Violation(COMMITTED_PREFIXES, f"{who} commits index {index}, but the committed log ends at {self.end}")
        if entry.origin != NO_ORIGIN:
            first = self._origins.setdefault(entry.origin, index)
            if first != index:
                raise Violation(
                    APPLIED_ONCE,
                    f"{who} commits proposal {entry.origin:x} at index {index}, but that proposal is already committed at index {first}",
                )
            if entry.origin in self._refused:
                raise Violation(
                    REFUSED_IS_DEFINITE, f"{who} commits proposal {entry.origin:x} at index {index} after that proposal was refused"
                )
        self.terms.append(entry.term)
        self.decided_in.append(max(term, self.decided_in[-1]))
        self._entries.append(known)
        self.digests.append(chain(self.digests[-1], entry))
        if entry.kind == Kind.CONFIGURATION:
            self._earlier.append(self.configuration)
            self.configuration = Configuration.decode(entry.data, index)
        return True

    def refused(self, origin: int, who: str) -> None:
        """Records that a proposal was refused. A refused proposal must never be committed."""
        if origin in self._origins:
            raise Violation(
                REFUSED_IS_DEFINITE,
                f"{who} refuses proposal {origin:x}, but that proposal is already committed at index {self._origins[origin]}",
            )
        self._refused.add(origin)
