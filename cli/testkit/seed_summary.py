"""Summarizes the simulator's results for many seeds, as text and as JSON.

The summary is the same regardless of the order in which the seeds were run and of the number of workers.
"""

from dataclasses import dataclass, field, replace
from textwrap import wrap

from quorate.cli import output
from quorate.cli.output import Column, Json
from quorate.cli.testkit.seeds import SeedJob, SeedOutcome
from quorate.testkit.engine_simulator.coverage import PHASES, ROLES
from quorate.testkit.fault_names import ENGINE_FAULTS, recorded
from quorate.text import counted

FAILURES_SHOWN = 20
"""The maximum number of failures to print. A limit is needed because a broken engine fails on nearly every seed. --json includes all
failures.
"""

LINE_WIDTH = 120


@dataclass(slots=True)
class SeedTotals:
    """The accumulated results of the seeds that have been run."""

    job: SeedJob
    seeds: int = 0
    events: int = 0
    failures: list[SeedOutcome] = field(default_factory=list)
    coverage: dict[tuple[str, str, str], int] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)

    def add(self, outcome: SeedOutcome) -> None:
        self.seeds += 1
        self.events += outcome.events
        if outcome.violation is not None:
            self.failures.append(outcome)
        for combination, count in outcome.coverage.items():
            self.coverage[combination] = self.coverage.get(combination, 0) + count
        for name, count in outcome.counts.items():
            self.counts[name] = self.counts.get(name, 0) + count

    def failed(self) -> list[tuple[int, int, str, str, str]]:
        """Returns (seed, events, invariant, detail, replay command) for each failure, sorted by seed."""
        found = []
        for outcome in sorted(self.failures, key=lambda one: one.seed):
            assert outcome.violation is not None
            found.append((outcome.seed, outcome.events, *outcome.violation, self.job.command(replace(self.job.case, seed=outcome.seed))))
        return found


# --- Text output ---


def phase_letters() -> dict[str, str]:
    """Returns a unique one-letter abbreviation for each cluster phase. The abbreviation is the first letter of the phase's name that is not
    already used for another phase.
    """
    taken: dict[str, str] = {}
    for phase in PHASES:
        taken[next(letter for letter in phase.upper() if letter.isalpha() and letter not in taken)] = phase
    return {phase: letter for letter, phase in taken.items()}


def coverage_lines(coverage: dict[tuple[str, str, str], int]) -> list[str]:
    """Returns the lines of a coverage table, with a row per fault and a column per node role.

    Each cell has one character per cluster phase. The character is the phase's letter if the fault was injected in that phase, and a dot
    otherwise.
    """
    letters = phase_letters()
    rows = []
    for fault in ENGINE_FAULTS:
        total = sum(count for (name, _, _), count in coverage.items() if name == fault)
        cells = ("".join(letters[phase] if (fault, role, phase) in coverage else "." for phase in PHASES) for role in ROLES)
        rows.append([fault, f"{total:,}", *cells])
    columns = [Column("fault"), Column("hits", number=True), *(Column(role) for role in ROLES)]
    legend = ", ".join(f"{letter} {phase}" for phase, letter in letters.items())
    return [
        f"Faults by the role of the affected node and the phase of the cluster: {legend}.",
        *output.plain_table(columns, rows).splitlines(),
    ]


def unreached_lines(coverage: dict[tuple[str, str, str], int]) -> list[str]:
    """Summarizes the combinations of fault, node role and cluster phase that never occurred.

    Some combinations are impossible, such as a leadership transfer request to a node that is not the leader.
    """
    every = [(fault, role, phase) for fault in ENGINE_FAULTS for role in ROLES for phase in PHASES]
    missing = sum(combination not in coverage for combination in every)
    lines = [f"Never reached: {missing:,} of {len(every):,} combinations."]
    injected = {fault for fault, _, _ in coverage}
    if quiet := [fault for fault in ENGINE_FAULTS if fault not in injected]:
        lines += wrapped(f"Never injected: {', '.join(quiet)}.")
    return lines


def count_lines(counts: dict[str, int]) -> list[str]:
    return wrapped("Also seen: " + ", ".join(f"{name} {counts[name]:,}" for name in sorted(counts) if name not in ENGINE_FAULTS) + ".")


def wrapped(text: str) -> list[str]:
    return wrap(text, LINE_WIDTH, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False)


def failure_lines(tally: SeedTotals) -> list[str]:
    failed = tally.failed()
    lines = []
    for seed, events, invariant, detail, command in failed[:FAILURES_SHOWN]:
        lines += [f"seed {seed} failed after {events:,} events: {invariant}", f"  {detail}", f"  replay: {command}"]
    if len(failed) > FAILURES_SHOWN:
        lines.append(f"... and {counted(len(failed) - FAILURES_SHOWN, 'more seed')}; --json lists all of them")
    return lines


def document(tally: SeedTotals) -> dict[str, Json]:
    keys = ("seed", "events", "invariant", "detail", "replay")
    failures: list[Json] = [dict(zip(keys, failure)) for failure in tally.failed()]
    covered: list[Json] = [
        {"fault": recorded(fault), "role": role, "phase": phase, "count": tally.coverage.get((fault, role, phase), 0)}
        for fault in ENGINE_FAULTS
        for role in ROLES
        for phase in PHASES
    ]
    return {
        "engine": tally.job.engine,
        "seeds": tally.seeds,
        "events": tally.events,
        "failures": failures,
        "coverage": covered,
        "counts": {recorded(name): tally.counts[name] for name in sorted(tally.counts, key=recorded)},
    }
