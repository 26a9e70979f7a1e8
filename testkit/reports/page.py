"""Renders checked histories as one HTML file that needs no network access and no other files.

Wherever the page omits items, it says how many were left out. Content from a history cannot run as code, because values are escaped and the
content security policy allows only the page's own script.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from quorate.cluster.http import templating
from quorate.testkit.checkers.histories.history import History, Operation, Outcome
from quorate.testkit.checkers.verdict import Finding, Validity, Verdict
from quorate.testkit.reports import cycle, formatting, overview, timeline
from quorate.text import capitalized, counted, visible
from quorate.units import format_duration

PACKAGE = "quorate.testkit.reports"
DRAWN_MAX = 12
"""The maximum number of findings that are drawn. The remaining findings are listed in a table."""
ROWS_MAX = 500
"""The maximum number of rows in a table. Larger tables slow browsers down."""
STEPS_MAX = 24
"""The maximum number of steps to show from the longest valid order. The last steps are shown, because that is where the search
got stuck.
"""

OVERVIEW_MIN = 30
"""The minimum number of operations for which an overview is drawn. A shorter history is easy to read without an overview."""
SYMBOLS = {Validity.VALID: "✓", Validity.INVALID: "✗", Validity.UNKNOWN: "?"}
KINDS = {
    "ww": "write-write dependency: the target overwrote the source",
    "wr": "write-read dependency: the target read from the source",
    "rw": "read-write anti-dependency: the source did not see the target",
    "process": "process order: the source ran earlier in the same process",
    "realtime": "real-time order: the source returned before the target was invoked",
}


@dataclass(frozen=True, slots=True)
class CheckedHistory:
    """The input for one section of the page: a history, its verdict, and the command that repeats the check."""

    history: History
    verdict: Verdict
    command: str


@dataclass(frozen=True, slots=True)
class OperationRow:
    """The table row of one operation."""

    anchor: str
    operation: Operation
    words: list[str]
    name: str
    step: int
    state: str
    stuck: bool

    @property
    def outcome(self) -> str:
        return formatting.OUTCOMES[self.operation.outcome]

    @property
    def when(self) -> str:
        return _when(self.operation.called_ns, self.operation.called)

    @property
    def returned(self) -> str:
        if self.operation.returned is None:
            return "unknown"
        return _when(self.operation.returned_ns or 0, self.operation.returned)

    @property
    def lines(self) -> str:
        numbers = [str(number) for number in (self.operation.line, self.operation.returned_line) if number]
        return ", ".join(numbers)


def _when(ns: int, position: int) -> str:
    return format_duration(ns / 1e6, "precise") if ns else f"event {position:,}"


@dataclass(frozen=True, slots=True)
class FindingView:
    """The view of a finding that the template renders: its drawings, its rows, and the counts of omitted items."""

    anchor: str
    finding: Finding
    key: str
    why: list[str]
    timeline: timeline.Timeline | None
    cycle: Markup
    edges: list[tuple[str, str, str, str]]
    """The (source, kind, target, explanation) of each edge."""
    rows: list[OperationRow]
    steps: list[OperationRow]
    stuck: list[OperationRow]

    @property
    def rows_missing(self) -> int:
        return len(self.finding.operations) - len(self.rows)

    @property
    def not_drawn(self) -> str:
        """A description of the operations that the timeline omits."""
        line = self.timeline
        if line is None or not line.left_out:
            return ""
        parts = ((line.earlier, "earlier"), (line.between, "in between"), (line.later, "later"))
        left = ", ".join(f"{number:,} {where}" for number, where in parts if number)
        all_of_them = counted(len(self.finding.operations), "operation")
        return f"The timeline shows {line.drawn:,} of {all_of_them}, those nearest to the violation. Not drawn: {left}."

    @property
    def has_others(self) -> bool:
        """True if the finding lists operations that are in neither `Finding.order` nor `Finding.stuck`."""
        return len(self.finding.order) + len(self.finding.stuck) < len(self.finding.operations)

    @property
    def first_column(self) -> str:
        """The heading of the first column in the operations table, or an empty string if the operations have no names or steps."""
        if any(row.name for row in self.rows):
            return "Name"
        return "Step" if self.finding.order or self.finding.stuck else ""

    @property
    def steps_missing(self) -> int:
        return len(self.finding.order) - len(self.steps)


@dataclass(frozen=True, slots=True)
class Section:
    """The section of the page for one history."""

    anchor: str
    checked: CheckedHistory
    overview: Markup
    shown: list[FindingView]
    others: list[tuple[str, str, str]]
    """The (name, key, explanation) of each finding that is not drawn."""
    others_missing: int
    counts: list[tuple[str, str]]
    functions: list[tuple[str, list[str]]]
    run: list[tuple[str, str]]
    check: list[tuple[str, str]]

    @property
    def answer(self) -> Validity:
        return self.checked.verdict.answer

    @property
    def symbol(self) -> str:
        return SYMBOLS[self.answer]


def render(checked: Sequence[CheckedHistory]) -> str:
    """Returns the HTML of the whole page."""
    sections = [_section(each, f"h{number}") for number, each in enumerate(checked, 1)]
    style, script = templating.source("style.css"), templating.source("page.js", PACKAGE)
    return (
        templating.environment(PACKAGE)
        .get_template("page.html")
        .render(
            sections=sections,
            style=Markup(style),
            script=Markup(script),
            policy=templating.policy(style, script),
            kinds=KINDS,
            left_out=formatting.left_out,
            outcomes=formatting.OUTCOMES.values(),
        )
    )


def _section(checked: CheckedHistory, anchor: str) -> Section:
    history, verdict = checked.history, checked.verdict
    drawn, others = verdict.findings[:DRAWN_MAX], verdict.findings[DRAWN_MAX:]
    names = formatting.transaction_names(history)
    shown = [finding_view(finding, names, f"{anchor}-f{number}") for number, finding in enumerate(drawn, 1)]
    failures = [(each.anchor, place) for each in shown if (place := _failure_location(each.finding)) is not None]
    return Section(
        anchor=anchor,
        checked=checked,
        overview=overview.overview(history, failures) if len(history.operations) >= OVERVIEW_MIN else Markup(""),
        shown=shown,
        others=[(each.name, formatting.key(each.key), capitalized(each.why)) for each in others[:ROWS_MAX]],
        others_missing=max(len(others) - ROWS_MAX, 0),
        counts=_counts(history),
        functions=_functions(history),
        # A seed is an identifier, so it gets no thousands separators.
        run=[(name, str(fact)) if isinstance(fact, int) else (name, formatting.fact(fact)) for name, fact in history.facts.items()],
        check=[(formatting.fact_name(name), formatting.fact(fact)) for name, fact in verdict.facts.items()],
    )


def _failure_location(finding: Finding) -> Operation | None:
    """Returns an operation that marks the location of the violation."""
    known = [each for index in finding.stuck if (each := finding.operations[index]).returned is not None]
    if known:
        return min(known, key=lambda each: each.returned or 0)
    if finding.cycle:
        return finding.cycle[0].source
    return finding.operations[0] if finding.operations else None


def finding_view(finding: Finding, names: Mapping[int, str], anchor: str) -> FindingView:
    """Builds the view of a finding. `names` maps invocation positions to transaction names, and `anchor` is an HTML ID that must be unique
    within the page.
    """
    steps = {index: number for number, index in enumerate(finding.order, 1)}
    stuck = set(finding.stuck)

    def row(index: int) -> OperationRow:
        each, step = finding.operations[index], steps.get(index, 0)
        state = finding.states[step - 1] if 0 < step <= len(finding.states) else ""
        lines = [
            formatting.shorten(part, formatting.CELL_COLUMNS) for part in formatting.operation_lines(each, with_key=each.key != finding.key)
        ]
        after = formatting.shorten(visible(state), formatting.CELL_COLUMNS)
        return OperationRow(f"{anchor}-{index}", each, lines, names.get(each.called, ""), step, after, index in stuck)

    line = timeline.timeline(finding, names, anchor) if finding.operations else None
    return FindingView(
        anchor=anchor,
        finding=finding,
        key=formatting.key(finding.key),
        why=capitalized(finding.why).splitlines(),
        timeline=line,
        cycle=cycle.draw(finding.cycle, names, anchor),
        edges=[(names.get(edge.source.called, ""), edge.kind, names.get(edge.target.called, ""), edge.reason) for edge in finding.cycle],
        rows=[row(index) for index in _listed(finding, line.shown if line else frozenset())],
        steps=[row(index) for index in finding.order[-STEPS_MAX:]],
        stuck=[row(index) for index in finding.stuck[:ROWS_MAX]],
    )


def _listed(finding: Finding, drawn: frozenset[int]) -> list[int]:
    """Returns the indices of the operations to list in the table, in invocation order.

    If not all operations fit, those drawn on the timeline take priority, because their bars link to the table rows.
    """

    def called(index: int) -> int:
        return finding.operations[index].called

    by_interest = sorted(range(len(finding.operations)), key=lambda index: (index not in drawn, called(index)))
    return sorted(by_interest[:ROWS_MAX], key=called)


def _counts(history: History) -> list[tuple[str, str]]:
    """Returns the summary figures as (number, label) pairs."""
    operations = history.operations
    outcomes = Counter(each.outcome for each in operations)
    keys = {each.key for each in operations}
    counts = [
        (len(operations), "operation"),
        *((outcomes[outcome], f"with outcome {word}") for outcome, word in formatting.OUTCOMES.items()),
        (len({each.process for each in operations}), "process"),
        # Operations without a key (transactions and ranges) can access additional keys, so the key count is omitted if there are any.
        *([(len(keys), "key")] if None not in keys and keys else []),
    ]
    times = [ns for each in operations for ns in (each.called_ns, each.returned_ns) if ns]
    plural = {"operation": "operations", "process": "processes", "key": "keys"}
    rows = [(f"{number:,}", noun if number == 1 else plural.get(noun, noun)) for number, noun in counts]
    return rows + ([(format_duration((max(times) - min(times)) / 1e6, "precise"), "total duration")] if times else [])


def _functions(history: History) -> list[tuple[str, list[str]]]:
    """Returns a (function name, operation count per outcome) pair for each function in the history, most frequent function first."""
    counts = Counter((each.function, each.outcome) for each in history.operations)
    functions = Counter(each.function for each in history.operations)
    return [(name, [f"{counts[name, outcome]:,}" for outcome in Outcome]) for name, _ in functions.most_common()]
