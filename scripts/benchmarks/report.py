"""Prints the final report: a description of the machine, a table for each operation, ratios and CPU usage.

Each measurement is repeated in several rounds. The report shows the median over all rounds, with the minimum and maximum. Ratios are
computed within each round, and the median ratio is shown.
"""

from collections.abc import Iterable
from statistics import median

from rich import box
from rich.console import Console
from rich.table import Table

from benchmarks.cluster import WRITE_OPS, Row
from benchmarks.quorate_cluster import BASELINE, ETCD_API
from benchmarks.results import Results

WIDTH_MIN = 130  # Keeps tables from being truncated when the output goes to a file.
NOTHING = "-"


def spread(values: list[float], digits: int = 1) -> str:
    """Formats the median of `values`, followed by their range if there is more than one."""
    if not values:
        return NOTHING
    text = f"{median(values):,.{digits}f}"
    return text if len(values) == 1 else f"{text} ({min(values):,.{digits}f}..{max(values):,.{digits}f})"


def format_roles(values: list[dict[str, float]], roles: Iterable[str], digits: int) -> str:
    """Formats the median value for each of the given roles, separated by slashes. For example, it formats the CPU usage of the leader and
    of each follower.
    """
    if not values:
        return NOTHING
    return " / ".join(f"{median(value.get(role, 0.0) for value in values):,.{digits}f}" for role in roles)


def _level(op: str) -> str:
    """Returns the heading of the column that shows the size of the load."""
    return "watches" if op == "watch" else "in flight"


MEMBERS = ("leader", "follower1", "follower2")


class Report:
    """Prints the results to standard output."""

    def __init__(self) -> None:
        self._console = Console()
        if self._console.width < WIDTH_MIN:
            self._console = Console(width=WIDTH_MIN)

    def header(self, where: dict[str, object]) -> None:
        self._console.print(
            f"[bold]{where['date']}[/bold]  {where['cores']} x {where['cpu']}, kernel {where['kernel']}, Python {where['python']}\n"
            f"data on {where['file_system']}: fdatasync of 4 KiB p50 {where['fdatasync_p50_ms']} ms, p99 {where['fdatasync_p99_ms']} ms; "
            f"load average {where['load_average']}",
            highlight=False,
        )
        if where["file_system"] in ("tmpfs", "ramfs"):
            self.note("the data is on an in-memory file system, where a sync costs nothing; use --data to choose a directory on a disk")

    def note(self, text: str) -> None:
        self._console.print(f"[yellow]note:[/yellow] {text}", highlight=False)

    def print(self, rows: list[Row]) -> None:
        results = Results(rows)
        titles = {
            "write": "Writes",
            "separate-write": "Writes from separate clients",
            "read": "Linearizable reads",
            "leader-read": "Reads under the leader's lease",
            "watch": "Watch fan-out, from the start of a write until the last watch has the event",
            "lock": "Uncontended locks, acquired and released",
            "handover": "Contended lock handover, from release to the next acquisition",
            "held-handover": "Lock handover after a 5 ms hold, with the next contender already waiting",
            "task-handover": "Lock handover between the tasks of one client",
        }
        for op, title in titles.items():
            if results.systems(op):
                self._cells(results, op, title)
                self._engines(results, op, title)
                self._baseline(results, op, title)
                self._etcd_api(results, op, title)
                self._ratios(results, op, title, "quorate")
                self._ratios(results, op, title, BASELINE)
                self._costs(results, op, title)
        if results.systems("failover"):
            self._failovers(results)
        for op, title in (("state", "State"), ("soak", "Sustained full load"), ("verify", "Verification of all acknowledged writes")):
            for row in results.rows(op=op):
                self._facts(title if row["system"] == "quorate" else f"{title} ({row['system']})", row)

    def comparison(self, results: Results, field: str = "value") -> None:
        """Prints one figure of every system under each load, and the first system's ratio to it."""
        for op in dict.fromkeys(str(row["op"]) for row in results.rows()):
            first, *others = systems = results.systems(op)
            table = self._table("", op, "median (range)", f"{first} / this" if others else "")
            for system in systems:
                values, ratios = results.values(field, results.rows(op=op, system=system)), results.quotients(field, op, (first, system))
                table.add_row(system, spread(values, int(max(values) < 100)), spread(ratios, 2) if system != first else "")
            self._console.print(table)

    def features(self, results: Results) -> None:
        """Prints the time of each case, in milliseconds per operation."""
        table = self._table("", "case", "peer", "quorate ms", "peer ms", "quorate / peer")
        for op in dict.fromkeys(str(row["op"]) for row in results.rows()):
            ours, peer = results.systems(op)
            times = (f"{median(results.values('ms', results.rows(op=op, system=system))):.3f}" for system in (ours, peer))
            table.add_row(op, peer, *times, spread(results.quotients("ms", op, (ours, peer)), 2))
        self._console.print(table)

    def network(self, results: Results, situations: list[str]) -> None:
        """Prints the times of the network trials that succeeded, and the counts of all trials."""
        table = self._table("", "situation", "system", "seconds", "this / etcd", "failed", "elections", "leases lost")
        timed = Results(results.rows(failure=""))
        for situation in situations:
            for system in results.systems(situation):
                rows = results.rows(op=situation, system=system)
                seconds = timed.values("seconds", timed.rows(op=situation, system=system))
                ratios = timed.quotients("seconds", situation, (system, "etcd")) if system != "etcd" else []
                elections, lost, held = (sum(results.values(f"{name}_count", rows)) for name in ("election", "lost_lease", "lease"))
                counts = f"{len(rows) - len(seconds)} of {len(rows)}", f"{elections:.0f}", f"{lost:.0f} of {held:.0f}" if held else NOTHING
                table.add_row(situation, system, spread(seconds, 3), spread(ratios, 2), *counts)
            table.add_section()
        self._console.print(table)

    def _table(self, title: str, *columns: str) -> Table:
        table = Table(title=title or None, box=box.SIMPLE_HEAD, title_justify="left", title_style="bold", pad_edge=False)
        for number, column in enumerate(columns):
            table.add_column(column, justify="left" if number == 0 else "right", no_wrap=True)
        return table

    def _cells(self, results: Results, op: str, title: str) -> None:
        table = self._table(title, "system", _level(op), "per second", "p50 ms", "p99 ms", "max ms", "errors")
        for in_flight in results.in_flight(op):
            for system in results.systems(op):
                rows = results.rows(op=op, system=system, in_flight=in_flight)
                if not rows:
                    continue  # The system failed earlier in the run.
                table.add_row(
                    system,
                    str(in_flight),
                    spread(results.values("ops_per_s", rows), 0),
                    spread(results.values("p50_ms", rows), 2),
                    spread(results.values("p99_ms", rows), 2),
                    f"{max(results.values('max_ms', rows)):,.0f}",
                    str(sum(int(error) for error in results.values("errors", rows))),
                )
            table.add_section()
        self._console.print(table)

    def _costs(self, results: Results, op: str, title: str) -> None:
        """Prints CPU usage and sync rates as medians over all rounds."""
        columns = ["system", _level(op), "cores: L / F / F", "client", "fdatasyncs/s: L / F / F"]
        if op in WRITE_OPS:
            columns.append("CPU us per write: client / L / F / F")
        table = self._table(f"{title}: resource usage (L leader, F follower)", *columns)
        for in_flight in results.in_flight(op):
            for system in results.systems(op):
                rows = results.rows(op=op, system=system, in_flight=in_flight)
                if not rows:
                    continue
                cores, syncs, used = (results.by_role(field, rows) for field in ("cpu_cores", "fsyncs_per_s", "cpu_us_per_write"))
                cells = [format_roles(cores, MEMBERS, 2), format_roles(cores, ("client",), 2), format_roles(syncs, MEMBERS, 0)]
                if op in WRITE_OPS:
                    cells.append(format_roles(used, ("client", *MEMBERS), 0))
                table.add_row(system, str(in_flight), *cells)
            table.add_section()
        self._console.print(table)

    def _ratios(self, results: Results, op: str, title: str, ours: str) -> None:
        others = [system for system in results.systems(op) if not system.startswith(("quorate", BASELINE))]
        if not others or ours not in results.systems(op):
            return
        counts = results.in_flight(op)
        columns = [f"{what} at {count}" for what in ("rate", "p99 time") for count in counts]
        table = self._table(f"{title}: {ours} / peer", "peer", *columns)
        for peer in others:
            ratios = [results.quotients(field, op, (ours, peer), count) for field in ("ops_per_s", "p99_ms") for count in counts]
            table.add_row(peer, *(f"{median(each):.2f}" if each else NOTHING for each in ratios))
        self._console.print(table)

    def _engines(self, results: Results, op: str, title: str) -> None:
        """Prints each engine's results divided by Raft's results. The table printed by `_ratios` divides the other way round, with Raft in
        the numerator.
        """
        engines = [system for system in results.systems(op) if system.startswith("quorate-")]
        if not engines:
            return
        counts = results.in_flight(op)
        columns = [f"{what} at {count}" for what in ("rate", "p50 time") for count in counts]
        table = self._table(f"{title}: engine / Raft, in the same round", "engine", *columns)
        for engine in engines:
            quotients = [results.quotients(field, op, (engine, "quorate"), count) for field in ("ops_per_s", "p50_ms") for count in counts]
            table.add_row(engine.removeprefix("quorate-"), *(spread(each, 2) for each in quotients))
        self._console.print(table)

    def _baseline(self, results: Results, op: str, title: str) -> None:
        self._pair(results, op, ("quorate", BASELINE), f"{title}: this checkout / baseline, in the same round")

    def _etcd_api(self, results: Results, op: str, title: str) -> None:
        self._pair(results, op, (ETCD_API, "etcd"), f"{title}: Quorate's etcd port / etcd, in the same round")

    def _pair(self, results: Results, op: str, systems: tuple[str, str], title: str) -> None:
        """Prints the results of the first system divided by those of the second, if both were measured."""
        if not set(systems) <= set(results.systems(op)):
            return
        fields = {"rate": "ops_per_s", "p50 time": "p50_ms", "p99 time": "p99_ms", "CPU of nodes and client": "cpu_us_per_op"}
        table = self._table(title, _level(op), *fields)
        for count in results.in_flight(op):
            table.add_row(str(count), *(spread(results.quotients(field, op, systems, count), 2) for field in fields.values()))
        self._console.print(table)

    def _failovers(self, results: Results) -> None:
        table = self._table("Failover: kill -9 of the leader under load", "system", "ms without a successful write", "trials")
        for system in results.systems("failover"):
            gaps = results.values("gap_ms", results.rows(op="failover", system=system))
            table.add_row(system, spread(gaps, 0), str(len(gaps)))
        self._console.print(table)

    def _facts(self, title: str, row: Row) -> None:
        """Prints the fields of a row as a table of names and values."""
        self._console.print(f"[bold]{title}[/bold]", highlight=False)
        table = self._table("", "metric", "value")
        for name, value in row.items():
            if name not in ("system", "op"):
                shown = " / ".join(f"{role} {figure:,}" for role, figure in value.items()) if isinstance(value, dict) else value
                table.add_row(name.replace("_", " "), f"{shown:,}" if isinstance(shown, int | float) else str(shown))
        self._console.print(table)
