"""Runs every chaos scenario on every engine, one run at a time and with new seeds, and summarizes the runs in one table.

Control scenarios, which are expected to fail, are skipped. Example output:

    ENGINE  SCENARIO          VERDICT   OPERATIONS  FAULTS  UNKNOWN  UNAVAILABLE
    raft    leader-kill-loop  passed    21,940      3       19       0.3
    raft    one-way           2 passed  46,203      6       4        1.2

UNAVAILABLE is the longest unavailability, in election timeouts, after a fault that overlapped no other fault and left a majority intact.
Runs that did not pass are listed below the table, each with the command that reproduces it and the directory that contains all of its
files. For runs that passed, only the record and the report are kept.

To run a subset, use options such as `--engines fastpaxos --scenarios one-way bridge --seeds 3 --duration 60s`.

Exit code: 1 if any run found a violation; otherwise 2 if any run was unknown or inconclusive, or after Ctrl-C; otherwise 0.
"""

import asyncio
import json
import secrets
import shutil
import sys
import tempfile
from dataclasses import asdict, dataclass
from pathlib import Path

from quorate import QuorateError
from quorate.protocols.engines import ENGINES
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.checks import liveness
from quorate.testkit.chaos.execution import execute
from quorate.testkit.chaos.faults.units import long_duration_ms
from quorate.testkit.chaos.record import RunRecord
from quorate.testkit.chaos.recording import unavailability
from quorate.testkit.chaos.run import HISTORY, INTERRUPTED, STATES_MAX, RunOptions
from quorate.testkit.chaos.schedule import schedule
from quorate.testkit.checkers.verdict import Budget
from quorate.testkit.demo import argument_parser, table

CHECK_S = 120.0
SCENARIOS = [name for name in scenario_files.names() if not scenario_files.named(name).expect.control]


@dataclass(frozen=True, slots=True)
class Row:
    """The result of one run.

    `away` is the longest unavailability, measured in election timeouts. It is None if no fault qualified for that measurement, for example
    because all faults overlapped.
    """

    engine: str
    scenario: str
    seed: int
    directory: str
    verdict: str
    reasons: tuple[str, ...]
    operations: int = 0
    faults: int = 0
    unknown: int = 0
    away: float | None = None
    again: str = ""


def run_once(engine: str, name: str, seed: int, duration_s: float, output: Path) -> Row:
    """Performs one run. The run is inconclusive if its cluster could not be started."""
    scenario = scenario_files.named(name)
    directory = output / f"{engine}-{name}-{seed}"
    directory.mkdir(parents=True)
    order = RunOptions(scenario, engine, seed, duration_s or scenario.duration_s, directory, name, Budget(CHECK_S, STATES_MAX))
    try:
        record = execute(order, lambda words: None)
    except QuorateError as error:
        return Row(engine, name, seed, str(directory), "inconclusive", (error.message,))
    if record.verdict.exit_code == 0:
        shutil.rmtree(directory / "cluster")  # The logs take up several hundred megabytes.
        (directory / HISTORY).unlink()
    counts = record.counts
    fields = (
        record.verdict.value,
        record.reasons,
        counts.operations,
        len(record.faults),
        counts.unknown,
        longest_unavailability(record),
        record.command,
    )
    return Row(engine, name, seed, str(directory), *fields)


def longest_unavailability(record: RunRecord) -> float | None:
    faults = next(((phase.start_ms, phase.end_ms) for phase in record.phases if phase.name == "faults"), (0.0, 0.0))
    alone = liveness.isolated_faults(record.nodes, record.faults, record.gaps, faults)
    times = unavailability(record.gaps, alone, record.election_timeout_ms)
    return round(times[-1], 2) if times else None


def show(rows: list[Row]) -> None:
    lines = []
    for pair in dict.fromkeys((each.engine, each.scenario) for each in rows):
        runs = [each for each in rows if (each.engine, each.scenario) == pair]
        verdicts = [each.verdict for each in runs]
        summary = ", ".join(f"{verdicts.count(one)} {one}" for one in sorted(set(verdicts))) if len(runs) > 1 else verdicts[0]
        sums = (f"{sum(counts):,}" for counts in zip(*((each.operations, each.faults, each.unknown) for each in runs)))
        longest = max((each.away for each in runs if each.away is not None), default=None)
        lines.append((*pair, summary, *sums, "-" if longest is None else f"{longest:.1f}"))
    table(("ENGINE", "SCENARIO", "VERDICT", "OPERATIONS", "FAULTS", "UNKNOWN", "UNAVAILABLE"), *lines)
    print(
        "\nA run passes if its history is valid, writes continued while a majority was healthy, and the nodes converged.",
        "UNKNOWN counts the operations whose outcome the client never learned. UNAVAILABLE is the longest outage, in election timeouts,",
        "after a single fault that left a majority.",
        sep="\n",
    )
    for each in rows:
        if each.verdict != "passed":
            print("", f"{each.verdict.upper()}: {' '.join(each.reasons)}", each.again, each.directory, sep="\n")


def main() -> int:
    parser = argument_parser(__doc__)
    parser.add_argument("--engines", nargs="+", choices=ENGINES, default=[name for name in ENGINES if name != "logship"], metavar="NAME")
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=SCENARIOS, metavar="NAME")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="number of runs for each engine and scenario; default: 1")
    parser.add_argument("--first-seed", type=int, metavar="SEED", help="use this seed and the following ones; default: new seeds")
    parser.add_argument(
        "--duration", default="", metavar="TIME", help="duration of the fault phase, such as 60s; default: the scenario's duration"
    )
    parser.add_argument("--out", type=Path, metavar="DIR", help="output directory; default: a new temporary directory")
    parser.add_argument("--json", action="store_true", help="print every run as JSON instead of the table")
    options = parser.parse_args()
    try:
        duration_s = long_duration_ms("--duration", options.duration) / 1_000 if options.duration else 0.0
        for scenario in map(scenario_files.named, options.scenarios):
            schedule(scenario, 0, duration_s or scenario.duration_s)
    except QuorateError as error:
        parser.error(error.message)
    output = (options.out or Path(tempfile.mkdtemp(prefix="quorate-matrix-"))).absolute()
    wanted = [(engine, name, index) for engine in options.engines for name in options.scenarios for index in range(options.seeds)]
    rows: list[Row] = []
    for number, (engine, name, index) in enumerate(wanted, 1):
        seed = secrets.randbits(31) if options.first_seed is None else options.first_seed + index
        print(f"{number} of {len(wanted)}: {name} on {engine}:", end=" ", file=sys.stderr, flush=True)
        try:
            rows.append(run_once(engine, name, seed, duration_s, output))
        except asyncio.CancelledError:
            break
        print(rows[-1].verdict, file=sys.stderr, flush=True)
        if INTERRUPTED in rows[-1].reasons:
            break
    print(json.dumps([asdict(each) for each in rows], indent=1)) if options.json else show(rows)
    if any(each.verdict == "violated" for each in rows):
        return 1
    return 0 if [each.verdict for each in rows] == ["passed"] * len(wanted) else 2


if __name__ == "__main__":
    sys.exit(main())
