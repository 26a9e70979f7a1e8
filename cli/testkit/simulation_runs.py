"""Implements `quorate sim`: runs many seeds on a worker pool, or traces or shrinks one seed. The options are in simulation.py."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import count
from pathlib import Path

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.output import Json, ProgressCallback, progress
from quorate.cli.testkit import seed_summary
from quorate.cli.testkit.seed_summary import SeedTotals
from quorate.cli.testkit.seeds import SeedJob, SeedOutcome, run_in_process
from quorate.clock import monotonic
from quorate.platforms import usable_core_count
from quorate.testkit.engine_simulator.campaign import Result
from quorate.testkit.engine_simulator.case import Case
from quorate.testkit.engine_simulator.shrink import RUNS_MAX, ShrinkResult, shrink
from quorate.testkit.engine_simulator.trace import describe_settings
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.fault_names import recorded
from quorate.testkit.seed_runner.command import until
from quorate.testkit.worker_pool import WorkerDied, WorkerPool
from quorate.text import counted

TRACE_LINES_SHOWN = 400
"""The number of trailing lines that --trace prints. A violation is always at the end of the trace."""


@dataclass(frozen=True, slots=True)
class ReportOptions:
    """The options for reporting a single seed."""

    trace: bool
    whole: bool
    file: Path | None
    small: bool
    """True if a failing run is shrunk before it is reported."""
    json: bool


# --- Many seeds ---


@contextmanager
def outcomes(job: SeedJob, seeds: Iterable[int], workers: int) -> Iterator[Iterator[SeedOutcome]]:
    """Provides an iterator that yields the outcome of each seed as it completes. With one worker, the seeds run in this process."""
    if workers == 1:
        yield run_in_process(job, seeds)
    else:
        with WorkerPool(job, workers) as pool:
            yield (outcome for _, outcome in pool.run(seeds))


def run_many(job: SeedJob, first: int, seeds: int | None, workers: int | None, seconds: float | None, *, small: bool, json: bool) -> None:
    """Runs consecutive seeds starting at `first`, and reports the results."""
    wanted: Iterable[int] = count(first) if seeds is None else range(first, first + seeds)
    workers = min(workers or usable_core_count(), seeds or workers or usable_core_count())
    totals, began, problem, interrupted = SeedTotals(job), monotonic(), None, False
    with progress(seconds or seeds or 1, silent=json) as show:
        try:
            with outcomes(job, wanted if seconds is None else until(seconds, wanted), workers) as found:
                for outcome in found:
                    totals.add(outcome)
                    show_rate(show, totals, monotonic() - began, by_time=seconds is not None)
        except KeyboardInterrupt:
            interrupted = True
        except WorkerDied as died:
            problem = died
    took = monotonic() - began
    report(totals, first, took, workers, interrupted=interrupted, json=json)
    if problem is not None:
        raise problem
    if small and totals.failures and not interrupted:
        report_seed(job, min(failure.seed for failure in totals.failures), ReportOptions(False, False, None, True, json))
    if totals.failures:
        raise ExitWith(Exit.NO)
    if interrupted:
        raise ExitWith(Exit.INTERRUPTED)


def show_rate(show: ProgressCallback, totals: SeedTotals, took: float, *, by_time: bool) -> None:
    rate = totals.events / took if took else 0.0
    show(
        took if by_time else totals.seeds, f"{counted(totals.seeds, 'seed')}, {len(totals.failures)} failed; {rate:,.0f} events per second"
    )


def report(totals: SeedTotals, first: int, took: float, workers: int, *, interrupted: bool, json: bool) -> None:
    rate = totals.events / took if took else 0.0
    if json:
        figures: dict[str, Json] = {"workers": workers, "seconds": round(took, 3), "events_per_s": round(rate)}
        output.document({**seed_summary.document(totals), "first_seed": first, "interrupted": interrupted, **figures})
        return
    for text in (
        *seed_summary.failure_lines(totals),
        *seed_summary.coverage_lines(totals.coverage),
        *seed_summary.unreached_lines(totals.coverage),
    ):
        output.line(text)
    for text in seed_summary.count_lines(totals.counts):
        output.line(text)
    which = f"{counted(totals.seeds, 'seed')} from {first}" + (", then interrupted" if interrupted else "")
    summary = f"{len(totals.failures):,} failed" if totals.failures else "all passed"
    output.line(f"{totals.job.what()}: {which}: {summary}; {totals.events:,} events in {took:.1f} s, {rate:,.0f} per second")


# --- One seed ---


def report_seed(job: SeedJob, seed: int, report_options: ReportOptions) -> Result:
    """Runs one seed, shrinks it if requested, and reports the result."""
    subject = job.subject()
    traced = report_options.trace or report_options.file is not None
    case = replace(job.case, seed=seed)
    result = subject.run(case, trace=traced)
    document: dict[str, Json] = {}
    if report_options.small and result.violation is not None:
        with progress(RUNS_MAX, silent=report_options.json) as show:
            small = shrink(case, subject.run, progress=lambda runs, best: show(runs, f"{runs} runs; smallest: {best.options()}"))
        document["shrunk_from"] = result_json(job, case, result)
        document["runs"], document["minimal"] = small.runs, small.minimal
        if not report_options.json:
            output.line(shrink_summary(result, small))
        case, result = small.case, subject.run(small.case, trace=True) if traced else small.result
    if report_options.file is not None:
        write(report_options.file, result)
    if report_options.json:
        lines: dict[str, Json] = {"trace": list(result.lines)} if report_options.trace else {}
        output.document({**result_json(job, case, result), **document, **lines})
    else:
        if report_options.trace:
            print_trace(result, whole=report_options.whole)
        print_result(job, case, result)
        if report_options.small and result.violation is None:
            output.line(f"seed {seed} passed, so there is nothing to shrink")
    return result


def run_one(job: SeedJob, report_options: ReportOptions) -> None:
    """Runs the seed in `job.case` and prints the result. Exits with code 1 if an invariant was violated."""
    if report_seed(job, job.case.seed, report_options).violation is not None:
        raise ExitWith(Exit.NO)


def result_json(job: SeedJob, case: Case, result: Result) -> dict[str, Json]:
    violation = result.violation
    strikes: list[Json] = [
        {"number": strike.number, "at_ms": strike.at_ns / MILLISECOND, "fault": recorded(strike.fault), "hit": strike.hit}
        for strike in result.injected_faults
    ]
    return {
        "engine": job.engine,
        "seed": case.seed,
        "steps": case.steps,
        "nodes": result.settings.nodes,
        "clients": result.settings.clients,
        "events": result.events,
        "fingerprint": f"{result.fingerprint:016x}",
        "violation": None if violation is None else {"invariant": violation.invariant, "detail": violation.detail, "phase": result.phase},
        "strikes": strikes,
        "replay": job.command(case),
    }


def size(result: Result) -> str:
    parts = (
        (result.events, "event"),
        (len(result.injected_faults), "fault"),
        (result.settings.nodes, "node"),
        (result.settings.clients, "client"),
    )
    return ", ".join(counted(number, noun) for number, noun in parts)


def shrink_summary(before: Result, small: ShrinkResult) -> str:
    summary = "nothing more can be removed" if small.minimal else "it may be possible to remove more"
    lines = [f"seed {before.seed}: {size(before)}", f"shrunk in {counted(small.runs, 'run')}: {size(small.result)}; {summary}"]
    lines += [
        f"{strike.at_ns / MILLISECOND:>12.3f} ms  {strike.number} {strike.fault} {strike.hit}" for strike in small.result.injected_faults
    ]
    return "\n".join(lines)


def write(file: Path, result: Result) -> None:
    try:
        file.write_text("".join(f"{line}\n" for line in result.lines), "utf-8")
    except OSError as error:
        raise UsageError(f"cannot write the trace to {file}: {error.strerror}") from None


def print_trace(result: Result, *, whole: bool) -> None:
    output.line(describe_settings(result.settings))
    shown = result.lines if whole else result.lines[-TRACE_LINES_SHOWN:]
    if len(shown) < len(result.lines):
        output.line(f"... {len(result.lines) - len(shown):,} earlier lines; --whole-trace shows them")
    for text in shown:
        output.line(text)


def print_result(job: SeedJob, case: Case, result: Result) -> None:
    if result.violation is None:
        output.line(f"{job.what()}: seed {result.seed} passed: {size(result)}; fingerprint {result.fingerprint:016x}")
        return
    output.line(f"{job.what()}: seed {result.seed} failed after {result.events:,} events: {result.violation.invariant}")
    output.line(f"  {result.violation.detail}")
    output.line(f"  replay: {job.command(case)}")
