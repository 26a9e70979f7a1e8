"""The HTML report: a self-contained file with the tables, the plots, and the claims with their evidence.

Every statement about an engine is computed from the measurements of the run. Unmeasured and undecided claims are listed with the reason.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from markupsafe import Markup

from quorate.cluster.http import templating
from quorate.testkit.comparison import plots
from quorate.testkit.comparison.claims import HIGH_LOADS, count_verdicts, evaluate, grouped
from quorate.testkit.comparison.measurements import Measurement
from quorate.testkit.comparison.results import CLUSTER_SIZES, CRASHES, FAILOVER, LAG_NODES, LAGS, TEXTBOOK, Results, shape_key
from quorate.testkit.comparison.table import Line, lines_of
from quorate.testkit.engine_simulator.measuring.commits import IN_FLIGHT
from quorate.testkit.engine_simulator.measuring.partitions import SHAPES

PACKAGE = "quorate.testkit.comparison"


@dataclass(frozen=True, slots=True)
class Plot:
    """One plot with its caption. If the plot's lines differ only in colour, the `keys` field holds its legend."""

    caption: str
    drawn: Markup
    keys: Sequence[tuple[str, str]] = ()
    """The (CSS class, engine) of each legend entry."""


@dataclass(frozen=True, slots=True)
class PageSection:
    """One section of the page, with its table and plots."""

    title: str
    about: str
    columns: Sequence[str]
    lines: list[Line]
    plots: list[Plot]


def render(results: Results) -> str:
    """Returns the HTML page for the results."""
    claims, unmeasured = evaluate(results)
    drawn: dict[str, list[Plot]] = {}
    for section, plot in draw(results):
        drawn.setdefault(section, []).append(plot)
    parts = [
        PageSection(section.title, section.about, results.columns(rows), lines_of(results, rows), drawn.get(section.title, []))
        for section, rows in results.sections()
    ]
    style = templating.source("style.css") + templating.source("comparison.css", PACKAGE)
    template = templating.environment(PACKAGE).get_template("comparison.html")
    return template.render(
        policy=templating.policy(style, script=""),
        style=Markup(style),
        engines=results.engines,
        parts=parts,
        groups=grouped(claims),
        tally=count_verdicts(claims),
        facts=results.facts,
        missing=[*results.missing, *unmeasured],
        shapes=SHAPES,
    )


def draw(results: Results) -> Iterator[tuple[str, Plot]]:
    """Yields (section title, plot) for everything that was measured."""
    yield from _writes(results)
    yield from _elections(results)
    yield from _lagging(results)
    yield from _partitions(results)
    yield from _live(results)
    yield from _failovers(results)
    for section, rows in results.sections():
        for row in rows:
            for plot in _bars(results, f"{row.words}, {row.unit}", [(row.key, "")], row.digits) if row.drawn else ():
                yield section.title, plot


def _measurements(results: Results, key: str) -> list[tuple[str, Measurement]]:
    return [(name, figure) for name in results.columns() if (figure := results.measurement(key, name)) is not None]


def _keys(results: Results, names: Sequence[str]) -> list[tuple[str, str]]:
    return [(plots.colour(results.columns(), name), name) for name in names]


def _bars(results: Results, caption: str, keys: Sequence[tuple[str, str]], digits: int = 0, but: str = "") -> Iterator[Plot]:
    """Yields a bar chart of the given table rows, or nothing if none of them was measured.

    `keys` lists the rows as (row key, label) pairs. The `but` argument names an engine to omit from the chart.
    """
    groups = [(words, figures) for key, words in keys if (figures := [each for each in _measurements(results, key) if each[0] != but])]
    if groups:
        yield Plot(caption, plots.bars(caption, results.columns(), groups, digits))


def _writes(results: Results) -> Iterator[tuple[str, Plot]]:
    for caption, key in (
        ("Messages for a single write", "write.messages"),
        ("Message delays from proposal to commit, at the leader", "write.delays"),
        ("Bytes for a single write", "write.bytes"),
    ):
        for plot in _bars(results, caption, [(key, "")]):
            yield "Writes", plot
    for plot in _bars(results, "Bytes per second in an idle cluster", [("idle.bytes", "")]):
        yield "Idle cluster", plot


def _elections(results: Results) -> Iterator[tuple[str, Plot]]:
    for case, words in CRASHES.items():
        samples = dict(_measurements(results, f"election.{case}.ms"))
        if samples:
            caption = f"Time to elect a leader: {words}"
            drawn = plots.distribution(caption, results.columns(), samples, "ms")
            yield "Election after a leader crash", Plot(caption, drawn, _keys(results, list(samples)))
    keys = [(f"election.{case}.messages", words) for case, words in CRASHES.items()]
    for plot in _bars(results, "Messages to elect a leader", keys):
        yield "Election after a leader crash", plot


def _lagging(results: Results) -> Iterator[tuple[str, Plot]]:
    for nodes in LAG_NODES:
        keys = [(f"lag.{nodes}.{lag}.served", f"{lag:,} writes behind") for lag in LAGS]
        # Textbook Raft takes seconds, which would make the other bars too small to see.
        for plot in _bars(results, f"{nodes} nodes: time from the election to the first write, ms", keys, 1, but=TEXTBOOK):
            yield "First write with a lagging follower", plot


def _partitions(results: Results) -> Iterator[tuple[str, Plot]]:
    keys = [(f"cut.{shape_key(shape.name)}.available", shape.name) for shape in SHAPES]
    for half in (keys[: len(keys) // 2], keys[len(keys) // 2 :]):
        for plot in _bars(results, "Availability, % of 20 s", half):
            yield "Partitions", plot


def _live(results: Results) -> Iterator[tuple[str, Plot]]:
    for what, words, unit in (("rate", "Writes per second", "/s"), ("p50", "p50 latency", "ms"), ("p99", "p99 latency", "ms")):
        series: dict[str, list[tuple[float, Measurement]]] = {}
        for count in IN_FLIGHT:
            for name, measurement in _measurements(results, f"live.{what}.{count}"):
                series.setdefault(name, []).append((count, measurement))
        if series:
            drawn = plots.lines(words, results.columns(), series, unit, "writes in flight")
            yield "Live nodes", Plot(words, drawn, _keys(results, list(series)))
    keys = [(f"live.ratio.{count}", f"{count} in flight") for count in HIGH_LOADS]
    for plot in _bars(results, "Write throughput relative to Raft", keys, 2):
        yield "Live nodes", plot
    for plot in _bars(results, "kill -9 of the leader: longest time without a write, ms", [("live.gap", "")]):
        yield "Live nodes", plot


def _failovers(results: Results) -> Iterator[tuple[str, Plot]]:
    for what, words, unit in (
        ("ms", "Time until all nodes agree on the next leader", "ms"),
        ("messages", "Messages until all nodes agree", ""),
    ):
        series: dict[str, list[tuple[float, Measurement]]] = {}
        for nodes in CLUSTER_SIZES:
            for name, measurement in _measurements(results, f"succession.{what}.{nodes}"):
                series.setdefault(name, []).append((nodes, measurement))
        if series:
            drawn = plots.lines(words, results.columns(), series, unit, "nodes")
            yield FAILOVER.title, Plot(words, drawn, _keys(results, list(series)))
