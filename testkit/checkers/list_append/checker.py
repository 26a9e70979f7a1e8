"""Checks the isolation of list-append transactions by inferring their dependencies, as Elle does (Kingsbury & Alvaro, VLDB 2020).

If the dependencies have no cycle and the reads show no anomaly, one order of the transactions explains all reads. At the
strict-serializable level, a valid verdict is therefore a proof, because the only unknown dependencies are between unobserved appends, which
can have any order. At levels weaker than serializable, a valid verdict means only that no violation was found. A cycle that a level forbids
proves that the level is violated.

The `transactions` module describes the history format, `versions` and `cycles` describe the anomalies, and `isolation` describes the
levels.
"""

from quorate.testkit.checkers.histories.history import History, Outcome
from quorate.testkit.checkers.list_append.cycles import Cycle, CycleSearch
from quorate.testkit.checkers.list_append.dependencies import Dependencies
from quorate.testkit.checkers.list_append.isolation import ANOMALY_RANKS, LEVELS, strongest, violates
from quorate.testkit.checkers.list_append.transactions import Transactions
from quorate.testkit.checkers.list_append.versions import ReadAnalysis
from quorate.testkit.checkers.verdict import Budget, BudgetMeter, Finding, OutOfBudget, Validity, Verdict, limit_findings

MODEL = "list-append"
_CYCLE_EXPLANATIONS = {
    "G0": "their appends are interleaved: each transaction wrote before the next, and the last wrote before the first",
    "G1c": "each transaction read from or wrote after the previous one, so information flowed in a cycle",
    "G-single": "one transaction missed a write of the next one, yet the other dependencies order it after that write",
    "G-nonadjacent": "two or more non-adjacent transactions each missed a write of the next one, which even snapshot isolation forbids",
    "G2": "two or more transactions each missed a write of the next one, so no serial order exists (with two transactions, this is "
    "write skew)",
}
_ORDER_ASSUMPTIONS = (
    "",
    "assuming that each process sees its own transactions in order, ",
    "assuming that transactions respect real-time order, ",
)


def check_list_append(history: History, budget: Budget, level: str = "strict-serializable") -> Verdict:
    """Checks a history against one of the isolation levels in `LEVELS`. Raises BadHistory if the history does not consist of list-append
    transactions.
    """
    if level not in LEVELS:
        raise ValueError(f"level must be one of {', '.join(LEVELS)}, got {level!r}")
    meter = BudgetMeter(budget)
    findings: list[Finding] = []
    facts: dict[str, int | float | str] = {"transactions": len(history.operations)}
    exhausted = ""
    try:
        _search(history, meter, findings, facts)
    except OutOfBudget as error:
        exhausted = str(error)
    facts["seconds"] = round(meter.seconds, 3)
    return _verdict(level, findings, facts, exhausted)


def _search(history: History, meter: BudgetMeter, findings: list[Finding], facts: dict[str, int | float | str]) -> None:
    """Fills in `findings` and `facts` until the search finishes or the budget runs out."""
    transactions = Transactions(history)
    facts["unknown"] = sum(operation.outcome is Outcome.UNKNOWN for operation in history.operations)
    facts["aborted"] = sum(operation.outcome is Outcome.FAILED for operation in history.operations)
    facts["keys"] = len(transactions.writers.keys() | transactions.reads.keys())
    meter.check("reading the transactions", len(history.operations))
    evidence = ReadAnalysis(transactions)
    findings += limit_findings(evidence.findings)
    meter.check("ordering the versions of each key")
    dependencies = Dependencies(evidence)
    facts["dependencies"] = dependencies.graph.edge_count
    meter.check("searching for cycles", dependencies.graph.edge_count)
    search = CycleSearch(dependencies.graph, meter.check)
    try:
        search.run()
    finally:
        findings += [_cycle_finding(dependencies, cycle, search.omitted) for cycle in search.cycles]


def _cycle_finding(dependencies: Dependencies, cycle: Cycle, omitted: dict[str, int]) -> Finding:
    around = [*cycle.nodes[1:], cycle.nodes[0]]
    edges = tuple(dependencies.edge(node, kind, after) for node, kind, after in zip(cycle.nodes, cycle.kinds, around))
    names = [dependencies.transactions[node].name for node in cycle.nodes]
    base = cycle.name.removesuffix("-process").removesuffix("-realtime")
    path = " < ".join(names[:8] + (["..."] if len(names) > 8 else []) + names[:1])
    operations = tuple(dependencies.transactions[node].operation for node in cycle.nodes)
    message = f"{path}: {_ORDER_ASSUMPTIONS[cycle.order]}{_CYCLE_EXPLANATIONS[base]}."
    # The first cycle of each anomaly reports how many other components contain that anomaly.
    return Finding(cycle.name, message, operations=operations, cycle=edges, omitted=omitted.pop(cycle.name, 0))


def _verdict(level: str, findings: list[Finding], facts: dict[str, int | float | str], exhausted: str) -> Verdict:
    names = sorted({finding.name for finding in findings}, key=lambda name: (*ANOMALY_RANKS[name], name))
    against = [name for name in names if violates(name, level)]
    allowed = [name for name in names if name not in against]
    holds = " and ".join(strongest(names)) or "none, not even read-committed"
    if not exhausted:
        facts["strongest level not contradicted"] = holds
    if allowed:
        facts["found, but allowed at this level"] = ", ".join(allowed)
    counted = tuple(finding for finding in findings if finding.name in against)
    aside = f" It shows {', '.join(allowed)}, which {level} allows." if allowed else ""
    if counted:
        answer, reason = Validity.INVALID, f"The history violates {level}: {', '.join(against)}."
        reason += f" The search was incomplete: {exhausted}." if exhausted else f" Strongest level not violated: {holds}."
    elif exhausted:
        answer, reason = Validity.UNKNOWN, f"Inconclusive: {exhausted}."
    else:
        answer, reason = Validity.VALID, f"No violation of {level} was found in {facts['transactions']} transactions.{aside}"
    return Verdict(MODEL, answer, reason, counted, facts)
