"""Infers the version order of each key from its reads, and finds the anomalies that do not involve a cycle.

The longest read of a key gives the key's version order, provided that every other read is a prefix of that read. If the reads of a key
contradict each other, contradict the order of a transaction's own appends, or repeat a value, the key is reported and contributes no
dependencies.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from quorate.testkit.checkers.list_append.transactions import Key, List, Read, Transaction, Transactions
from quorate.testkit.checkers.verdict import Finding

ELEMENTS_SHOWN_MAX = 6
"""The maximum number of list elements quoted in a message."""
OPERATIONS_LISTED_MAX = 12
"""The maximum number of operations listed with one finding."""


@dataclass(slots=True)
class Versions:
    """The version order of a key whose reads are consistent with each other."""

    key: Key
    longest: Read | None
    """The longest read, or None if the key was never read."""
    writers: list[int]
    """The transaction that appended each element of `values`."""
    values: List
    """The elements of the longest read, without uncommitted appends."""
    rank: list[int] | None
    """Maps the length of a read to the number of committed elements in a read of that length. It is None if all elements are committed."""
    unread: list[int]
    """The committed transactions that made appends that no read observed. These appends are ordered after the elements of the longest read,
    but their order relative to each other is unknown.
    """
    reads: list[Read]

    def position(self, read: Read) -> int:
        """Returns the number of committed elements in the read, not counting those that the reading transaction appended itself."""
        return read.external if self.rank is None else self.rank[read.external]


class ReadAnalysis:
    """Analyzes the reads of every key. The `versions` attribute holds the version order of each key whose reads are consistent. The
    `findings` attribute holds the anomalies.
    """

    def __init__(self, transactions: Transactions) -> None:
        self.transactions = transactions
        self.findings: list[Finding] = []
        self.versions: dict[Key, Versions] = {}
        for transaction in transactions.all:
            self.findings += self._internal(transaction)
        for key in dict.fromkeys((*transactions.reads, *transactions.writers)):
            self._analyze(key, transactions.reads.get(key, []))

    def _analyze(self, key: Key, reads: list[Read]) -> None:
        longest = max(reads, key=lambda read: len(read.value), default=None)
        values = longest.value if longest else ()
        apart = [read for read in reads if values[: len(read.value)] != read.value]
        if apart and longest:
            self.findings.append(self._incompatible(key, longest, apart))
        suspects = [*apart, longest] if longest else apart
        repeated = [read for read in suspects if len(set(read.value)) < len(read.value)]
        if repeated:
            self.findings.append(self._duplicate(key, repeated))
        self.findings += self._uncommitted_reads(key, reads, suspects)
        self.findings += self._intermediate(key, reads)
        disordered = list(self._misordered_appends(key, longest)) if longest and not repeated else []
        self.findings += disordered
        if not (apart or repeated or disordered):
            self.versions[key] = self._order(key, longest, reads)
            self.findings += self._lost_updates(self.versions[key])

    def _order(self, key: Key, longest: Read | None, reads: list[Read]) -> Versions:
        transactions, writers = self.transactions.all, self.transactions.writers.get(key, {})
        seen = longest.value if longest else ()
        kept = [value for value in seen if value in writers and transactions[writers[value]].committed]
        rank = None
        if len(kept) < len(seen):
            rank = [0]
            for value in seen:
                rank.append(rank[-1] + (value in writers and transactions[writers[value]].committed))
        later = writers.keys() - set(seen) if len(writers) > len(kept) else ()
        unread = sorted({writers[value] for value in later if transactions[writers[value]].committed})
        return Versions(key, longest, [writers[value] for value in kept], tuple(kept), rank, unread, reads)

    # Anomalies

    def _internal(self, transaction: Transaction) -> Iterator[Finding]:
        """Checks that a transaction sees its own appends and that its reads are otherwise repeatable."""
        if not transaction.reads:
            return
        own: dict[Key, list[object]] = {}
        before: dict[Key, List] = {}
        for (function, key, _), (_, _, result) in zip(transaction.operation.argument, transaction.operation.result):  # type: ignore[call-overload]
            if function == "append":
                own.setdefault(key, []).append(result)
                continue
            value: List = result or ()
            own_appends = tuple(own.get(key, ()))
            others = value[: len(value) - len(own_appends)]
            all_mine = transaction.appends.get(key)
            if value[len(others) :] != own_appends or len(value) < len(own_appends):
                message = f"{transaction.name} had appended {format_list(own_appends)} to {key!r} and then read {format_list(value)}."
                yield self._finding("internal", message, key, [transaction])
            elif all_mine and not set(all_mine).isdisjoint(others):
                message = f"{transaction.name} read {key!r} as {format_list(value)}, which contains appends that it made only later."
                yield self._finding("internal", message, key, [transaction])
            elif before.get(key, others) != others:
                message = (
                    f"{transaction.name} read {key!r} twice and saw different appends by others: first {format_list(before[key])}, then "
                    f"{format_list(others)}."
                )
                yield self._finding("non-repeatable read", message, key, [transaction])
            before[key] = others

    def _incompatible(self, key: Key, longest: Read, apart: list[Read]) -> Finding:
        read = apart[0]
        at = next((i for i, pair in enumerate(zip(read.value, longest.value)) if pair[0] != pair[1]), len(longest.value))
        one, other = self._reader(read), self._reader(longest)
        message = (
            f"{one.name} read {key!r} as {format_list(read.value, at)}, and {other.name} read it as {format_list(longest.value, at)}. The "
            f"lists diverge at position {at + 1}, so no order of appends produces both."
        )
        return self._finding("incompatible order", message, key, [one, other, *map(self._reader, apart[1:])])

    def _duplicate(self, key: Key, repeated: list[Read]) -> Finding:
        read = repeated[0]
        twice = next(value for index, value in enumerate(read.value) if value in read.value[:index])
        reader = self._reader(read)
        involved = [reader]
        message = (
            f"{reader.name} read {key!r} as {format_list(read.value)}, "
            f"which contains {twice!r} more than once, but it was appended only once."
        )
        if twice in self.transactions.writers.get(key, {}):
            involved.insert(0, self._writer(key, twice))
        return self._finding("duplicate write", message, key, involved)

    def _uncommitted_reads(self, key: Key, reads: list[Read], suspects: list[Read]) -> Iterator[Finding]:
        """Finds elements that no committed transaction appended: aborted reads (G1a), dirty updates and garbage reads."""
        writers, transactions = self.transactions.writers.get(key, {}), self.transactions.all
        reported: set[object] = set()
        for suspect in suspects:
            for index, value in enumerate(suspect.value):
                writer = transactions[writers[value]] if value in writers else None
                if (writer and writer.committed) or value in reported:
                    continue
                reported.add(value)
                readers = [self._reader(read) for read in reads if value in read.value]
                first = readers[0]
                if writer is None:
                    message = f"{first.name} read {value!r} in {key!r}, but no transaction appended it."
                    yield self._finding("garbage read", message, key, readers)
                    continue
                message = f"{first.name} read {value!r} in {key!r}, which {writer.name} appended, but {writer.name} aborted."
                yield self._finding("G1a", message, key, [writer, *readers])
                upon = [v for v in suspect.value[index + 1 :] if v in writers and transactions[writers[v]].committed]
                if upon:
                    committed = self._writer(key, upon[0])
                    message = f"{committed.name} committed {upon[0]!r} to {key!r} on top of {value!r}, which {writer.name} rolled back."
                    yield self._finding("dirty update", message, key, [writer, committed, first])

    def _intermediate(self, key: Key, reads: list[Read]) -> Iterator[Finding]:
        writers, transactions = self.transactions.writers.get(key, {}), self.transactions.all
        for read in reads:
            if read.external <= 0 or (last := read.value[read.external - 1]) not in writers:
                continue
            writer, reader = transactions[writers[last]], self._reader(read)
            appended = writer.appends[key]
            if writer is not reader and writer.committed and last != appended[-1]:
                message = (
                    f"{reader.name} read {key!r} up to {last!r}, an intermediate state: {writer.name} went on to append {appended[-1]!r}."
                )
                yield self._finding("G1b", message, key, [writer, reader])

    def _misordered_appends(self, key: Key, longest: Read) -> Iterator[Finding]:
        """Checks that each transaction's appends appear in order and without gaps. The dependency graph cannot reveal such a violation,
        because it involves only one writer.
        """
        writers, seen = self.transactions.writers.get(key, {}), dict[int, int]()
        for value in longest.value:
            if value not in writers:
                continue
            writer = self._writer(key, value)
            place = seen.get(writer.number, 0)
            seen[writer.number] = place + 1
            if writer.appends[key][place] != value:
                what = f"{self._reader(longest).name} read {key!r} as {format_list(longest.value, longest.value.index(value))}"
                message = f"{what}, but {writer.name} had appended {format_list(writer.appends[key])} in that order."
                yield self._finding("incompatible order", message, key, [writer, self._reader(longest)])
                return

    def _lost_updates(self, versions: Versions) -> Iterator[Finding]:
        """Finds groups of transactions that read the same version of a key and then appended to that key. In such a group, every
        transaction except the first missed an earlier append.
        """
        upon: dict[int, list[Transaction]] = {}
        for read in versions.reads:
            reader = self._reader(read)
            if versions.key in reader.appends and read.external >= 0:
                group = upon.setdefault(versions.position(read), [])
                if reader not in group[-1:]:
                    group.append(reader)
        for position, group in upon.items():
            if len(group) > 1:
                version = f"ending in {versions.values[position - 1]!r}" if position else "as empty"
                names = ", ".join(transaction.name for transaction in group[:ELEMENTS_SHOWN_MAX]) + (
                    ", ..." if len(group) > ELEMENTS_SHOWN_MAX else ""
                )
                message = (
                    f"{names} all read {versions.key!r} {version} and then appended to it, but only one of them can have written "
                    "the next version."
                )
                yield self._finding("lost update", message, versions.key, group)

    def _reader(self, read: Read) -> Transaction:
        return self.transactions.all[read.transaction]

    def _writer(self, key: Key, value: object) -> Transaction:
        return self.transactions.all[self.transactions.writers[key][value]]

    def _finding(self, name: str, message: str, key: Key, transactions: list[Transaction]) -> Finding:
        once = list({transaction.number: transaction for transaction in transactions}.values())
        listed = tuple(transaction.operation for transaction in once[:OPERATIONS_LISTED_MAX])
        return Finding(name, message, key, operations=listed, omitted=len(once) - len(listed))


def format_list(values: List | list[object], around: int | None = None) -> str:
    """Formats a list for a message. A long list is shortened to its last elements or, if an index is given (`around`), to the elements near
    that index.
    """
    end = len(values) if around is None else min(len(values), around + 2)
    start = max(0, end - ELEMENTS_SHOWN_MAX)
    dots = "... " if start else ""
    return f"[{dots}{' '.join(map(repr, values[start:end]))}{' ...' if end < len(values) else ''}]"
