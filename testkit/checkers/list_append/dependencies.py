"""Builds the dependency graph from Adya's dependencies, process order and real-time order, and explains each edge.

The graph's nodes are the committed transactions. An edge is added only if the dependency exists in every execution that is consistent with
the history. A `ww` edge leads from one append to the next append to the same key. A `wr` edge leads from a writer to a transaction that
read the writer's last append. An `rw` edge leads from a reader to the append that followed the version that was read. An append that no
read observed is ordered after the longest read of its key.

Auxiliary nodes keep the size of the graph linear in the size of the history. Real-time order uses one auxiliary node for each run of
consecutive returns. The edges from many readers to many unobserved appends use two auxiliary nodes per append.
"""

from itertools import pairwise

from quorate.testkit.checkers.list_append.graph import AUXILIARY, PROCESS, REALTIME, RW, WR, WW, Graph
from quorate.testkit.checkers.list_append.transactions import Transaction
from quorate.testkit.checkers.list_append.versions import ReadAnalysis, Versions, format_list
from quorate.testkit.checkers.verdict import Edge

KIND_NAMES = {WW: "ww", WR: "wr", RW: "rw", PROCESS: "process", REALTIME: "realtime"}


class Dependencies:
    """The dependency graph of a history. Node i of `graph` is `transactions[i]`."""

    def __init__(self, analysis: ReadAnalysis) -> None:
        self._analysis = analysis
        self.transactions = [transaction for transaction in analysis.transactions.all if transaction.committed]
        self.graph = Graph(len(self.transactions))
        self._node = {transaction.number: node for node, transaction in enumerate(self.transactions)}
        for versions in analysis.versions.values():
            self._order(versions)
            self._add_unread_appends(versions)
        self._add_client_order()

    def _order(self, versions: Versions) -> None:
        node, add = self._node, self.graph.add
        chain = [node[writer] for writer in versions.writers]
        for before, after in pairwise(chain):
            if before != after:
                add(before, WW, after)
        for read in versions.reads:
            if read.external < 0:
                continue
            reader, position = node[read.transaction], versions.position(read)
            if position and (writer := chain[position - 1]) != reader and self._is_final(versions, position - 1):
                add(writer, WR, reader)
            if position < len(chain) and chain[position] != reader:
                add(reader, RW, chain[position])

    def _is_final(self, versions: Versions, index: int) -> bool:
        """Returns True if the append at the given index is its transaction's last append to the key. If the last element of a read comes
        from an earlier append of that transaction, the read is reported as G1b and adds no edge.
        """
        appended = self.transactions[self._node[versions.writers[index]]].appends[versions.key]
        return bool(appended[-1] == versions.values[index])

    def _add_unread_appends(self, versions: Versions) -> None:
        """Adds edges for the appends that no read observed. They are ordered after the last observed append and after every transaction
        that read the longest version of the list.
        """
        graph, chain = self.graph, versions.writers
        unread = [self._node[number] for number in versions.unread]
        if chain:
            last = self._node[chain[-1]]
            for writer in unread:
                if writer != last:
                    graph.add(last, WW, writer)
        readers = {self._node[read.transaction] for read in versions.reads if read.external >= 0 and versions.position(read) == len(chain)}
        if not readers or not unread:
            return
        # up[i] leads to the unobserved appends from index i onward, and down[i] leads to those up to index i. A reader that made one of
        # these appends links to both chains, so that it skips its own append.
        up = [graph.add_auxiliary() for _ in unread]
        down = [graph.add_auxiliary() for _ in unread]
        for index, writer in enumerate(unread):
            graph.add(up[index], AUXILIARY, writer)
            graph.add(down[index], AUXILIARY, writer)
            if index:
                graph.add(up[index - 1], AUXILIARY, up[index])
                graph.add(down[index], AUXILIARY, down[index - 1])
        where = {writer: index for index, writer in enumerate(unread)}
        for reader in sorted(readers):
            own = where.get(reader, -1)
            if own + 1 < len(unread):
                graph.add(reader, RW, up[own + 1])
            if own > 0:
                graph.add(reader, RW, down[own - 1])

    def _add_client_order(self) -> None:
        """Adds the process and real-time edges by visiting the invocation and completion events in chronological order."""
        graph = self.graph
        events = []
        for node, transaction in enumerate(self.transactions):
            operation = transaction.operation
            events.append((operation.called, node, False))
            if operation.returned is not None:
                events.append((operation.returned, node, True))
        events.sort()
        auxiliary, is_in_returns = -1, False
        last_of: dict[int, int] = {}
        for _, node, returned in events:
            process = self.transactions[node].operation.process
            if returned:
                if not is_in_returns:
                    before, auxiliary, is_in_returns = auxiliary, graph.add_auxiliary(), True
                    if before >= 0:
                        graph.add(before, AUXILIARY, auxiliary)
                graph.add(node, REALTIME, auxiliary)
                last_of[process] = node
            else:
                is_in_returns = False
                if auxiliary >= 0:
                    graph.add(auxiliary, AUXILIARY, node)
                if process in last_of:
                    graph.add(last_of[process], PROCESS, node)

    # Explanations

    def edge(self, source: int, kind: int, target: int) -> Edge:
        first, second = self.transactions[source], self.transactions[target]
        return Edge(first.operation, KIND_NAMES[kind], second.operation, self._reason(first, kind, second))

    def _reason(self, first: Transaction, kind: int, second: Transaction) -> str:
        if kind == PROCESS:
            return f"Process {first.operation.process} invoked {second.name} after {first.name} had returned."
        if kind == REALTIME:
            return (
                f"{first.name} had returned to process {first.operation.process} "
                f"before process {second.operation.process} invoked {second.name}."
            )
        keys = first.appends if kind != RW else {read.key: None for read in first.reads}
        for key in keys:
            versions = self._analysis.versions.get(key)
            reason = versions and {WW: self._ww, WR: self._wr, RW: self._rw}[kind](first, second, versions)
            if reason:
                return reason
        raise AssertionError(f"internal checker error: cannot explain the {KIND_NAMES[kind]} dependency from {first.name} to {second.name}")

    def _ww(self, first: Transaction, second: Transaction, versions: Versions) -> str:
        writers, values, key = versions.writers, versions.values, versions.key
        for index in range(1, len(writers)):
            if writers[index - 1] == first.number and writers[index] == second.number:
                evidence = self._witness(versions, values[index])
                before = f"{first.name}'s {values[index - 1]!r}"
                return f"{second.name} appended {values[index]!r} to {key!r} right after {before}, as {evidence} shows."
        if writers and writers[-1] == first.number and second.number in versions.unread:
            mine = self._unread(second, versions)
            evidence = self._witness(versions, values[-1])
            lacks = f"{evidence} ends with {first.name}'s {values[-1]!r} and lacks that value"
            return f"{second.name} appended {mine!r} to {key!r}; {lacks}, so the append came later."
        return ""

    def _wr(self, first: Transaction, second: Transaction, versions: Versions) -> str:
        for read in second.reads:
            if read.key != versions.key or read.external < 0:
                continue
            position = versions.position(read)
            if position and versions.writers[position - 1] == first.number:
                seen = format_list(read.value[: read.external])
                made = f"{first.name}'s append of {versions.values[position - 1]!r}"
                return f"{second.name} read {versions.key!r} as {seen}, the version produced by {made}."
        return ""

    def _rw(self, first: Transaction, second: Transaction, versions: Versions) -> str:
        for read in first.reads:
            if read.key != versions.key or read.external < 0:
                continue
            position = versions.position(read)
            what = f"{first.name} read {read.key!r} as {format_list(read.value)}"
            if position < len(versions.writers) and versions.writers[position] == second.number:
                value = versions.values[position]
                return f"{what} and did not see {value!r}, which {second.name} appended next, as {self._witness(versions, value)} shows."
            if position == len(versions.writers) and second.number in versions.unread:
                return f"{what} and did not see {self._unread(second, versions)!r}, which {second.name} appended."
        return ""

    def _witness(self, versions: Versions, value: object) -> str:
        assert versions.longest is not None, versions
        read = versions.longest
        name = self._analysis.transactions.all[read.transaction].name
        return f"{name}'s read {format_list(read.value, read.value.index(value))}"

    def _unread(self, writer: Transaction, versions: Versions) -> object:
        return next(value for value in writer.appends[versions.key] if value not in versions.values)
