"""Runs batches of seeds on a worker pool, shrinks the failures, and prints each report as soon as it is final."""

import faulthandler
import gc
import json
import shlex
import sys
from argparse import Namespace
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from textwrap import indent
from typing import Any

from quorate.clock import monotonic
from quorate.testkit.seed_runner.generator import Generator, Report, batches_of, flag
from quorate.testkit.worker_pool import TaskFailure, WorkerPool
from quorate.text import counted

SEEDS_SHOWN_MAX = 8
SHRINK_TIMEOUT_FACTOR = 4
"""Shrinking repeats a seed many times, so it may take this many times as long as a seed."""
PASSED, FAILED, UNDECIDED, INTERRUPTED = 0, 1, 3, 130
"""The exit codes. argparse uses 2 for a usage error."""
CRASH, HANG = "the seed crashes", "the seed does not end"


def search(generator: Generator[Any], seeds: Iterable[int], options: Namespace) -> int:
    """Runs the seeds with the options of command.py, and returns the exit code."""
    with TemporaryDirectory() as folder:
        return _Search(_Work(generator, Path(folder), options.seed_timeout), options, seeds).run()


# --- The workers ---


@dataclass(frozen=True, slots=True)
class _Task:
    seeds: tuple[int, ...]
    to_shrink: Report | None = None


@dataclass(frozen=True, slots=True)
class _Work:
    generator: Generator[Any]
    folder: Path
    timeout_s: int

    def begin(self) -> Callable[[_Task], list[Report]]:
        gc.freeze()  # Simulations end with full collections, which need not visit the imported modules.
        self.generator.prepare_worker()
        return self._perform

    def describe(self, task: _Task) -> str:
        return f"seed {task.seeds[0]}" if len(task.seeds) == 1 else f"the {len(task.seeds)} seeds from {task.seeds[0]}"

    def stack_path(self, task: _Task) -> Path:
        """Returns the file in which a worker leaves its stack if it hangs or receives a fatal signal."""
        return self.folder / f"{task.seeds[0]}-{len(task.seeds)}-{task.to_shrink.seed if task.to_shrink else ''}"

    def _perform(self, task: _Task) -> list[Report]:
        generator, wanted = self.generator, task.to_shrink
        reports, failed = [], []
        with self.stack_path(task).open("w") as file:
            faulthandler.enable(file)
            # The watchdog is a thread of C code, so it also ends a worker that never releases the interpreter.
            restart_watchdog = partial(faulthandler.dump_traceback_later, file=file, exit=True)
            restart_watchdog(self.timeout_s)
            for run in generator.run(task.seeds):
                restart_watchdog(self.timeout_s)
                reports.append(report := generator.describe(run))
                if wanted and (report.seed, report.failure) == (wanted.seed, wanted.failure):
                    failed.append(run)
            if wanted:
                restart_watchdog(self.timeout_s * SHRINK_TIMEOUT_FACTOR)
                reports = [generator.describe(generator.shrink(run)) for run in failed[:1]]
            faulthandler.cancel_dump_traceback_later()
            faulthandler.disable()
        self.stack_path(task).unlink(missing_ok=True)
        return reports


# --- The search ---


class _Search:
    """Hands out the tasks, prints their reports as they arrive, and adds them up."""

    def __init__(self, work: _Work, options: Namespace, seeds: Iterable[int]) -> None:
        self._work, self._generator, self._options = work, work.generator, options
        self._batches = map(_Task, batches_of(seeds, work.generator))
        self._follow_ups: deque[_Task] = deque()
        self._shrinking: list[_Task] = []
        self._failures: dict[str, list[int]] = {}
        self._undecided: list[int] = []
        self._counts: Counter[str] = Counter()
        self._seed_count = 0

    def run(self) -> int:
        began, is_complete = monotonic(), False
        worker_count = min(self._options.workers, len(self._options.seed or ()) or sys.maxsize)
        with suppress(KeyboardInterrupt), WorkerPool(self._work, worker_count) as pool:
            for task, result in pool.attempt(self._next_task):
                if task.to_shrink:
                    self._on_shrunk(task, result)
                elif isinstance(result, TaskFailure):
                    self._on_broken(task, result)
                else:
                    self._on_reports(task, result)
            is_complete = True
        for task in list(self._shrinking):
            self._on_shrunk(task, TaskFailure("it was interrupted"))
        self._print_summary(monotonic() - began, is_complete=is_complete)
        return FAILED if self._failures else INTERRUPTED if not is_complete else UNDECIDED if self._undecided else PASSED

    def _next_task(self) -> _Task | None:
        return self._follow_ups.popleft() if self._follow_ups else next(self._batches, None)

    def _on_reports(self, task: _Task, reports: Iterable[Report]) -> None:
        self._seed_count += len(task.seeds)
        for report in reports:
            self._counts.update(report.counts)
            self._add(report, task.seeds)

    def _on_broken(self, task: _Task, failure: TaskFailure) -> None:
        """A batch is reported as a whole, because it may break only as a whole. Then each of its seeds runs alone."""
        path = self._work.stack_path(task)
        stack = path.read_text() if path.exists() else ""
        kind, text = CRASH, f"{failure.text}\n{stack}"
        if stack.startswith("Timeout"):
            kind, text = HANG, f"no result within {self._work.timeout_s} s (--seed-timeout)\n{stack}"
        if len(task.seeds) == 1:
            self._seed_count += 1
        else:
            kind = kind.replace("the seed", "the batch that begins with the seed")
            self._follow_ups.extend(_Task((seed,)) for seed in task.seeds)
        self._add(Report(task.seeds[0], kind, text), task.seeds, can_shrink=False)

    def _add(self, report: Report, batch: tuple[int, ...], *, can_shrink: bool = True) -> None:
        if report.failure:
            (seeds := self._failures.setdefault(report.failure, [])).append(report.seed)
            if len(seeds) > self._options.examples:
                report = report if self._options.json or self._generator.show else replace(report, text="")
            elif self._options.shrink and can_shrink:
                self._shrinking.append(task := _Task(batch, report))
                self._follow_ups.append(task)
                return
        elif report.undecided:
            self._undecided.append(report.seed)
        self._print(report, batch)

    def _on_shrunk(self, task: _Task, result: list[Report] | TaskFailure) -> None:
        assert task.to_shrink is not None
        self._shrinking.remove(task)
        if isinstance(result, list) and result:
            self._print(result[0], task.seeds)
        else:
            reason = result.text if isinstance(result, TaskFailure) else "the failure did not recur"
            self._print(replace(task.to_shrink, text=f"{task.to_shrink.text}\nNot shrunk: {reason}"), task.seeds)

    def _replay(self, report: Report, batch: tuple[int, ...]) -> str:
        words: list[object] = [word for seed in batch for word in ("--seed", seed)]
        if len(batch) > 1 and batch == tuple(range(batch[0], batch[0] + len(batch))):
            words = ["--first-seed", batch[0], "--seeds", len(batch)]
        for each in fields(self._generator)[len(fields(Generator)) :]:
            if (value := report.options.get(each.name, getattr(self._generator, each.name))) != each.default:
                words += [flag(each.name), *(() if value is True else value if isinstance(value, list | tuple) else [value])]
        return f"{self._options.program} {shlex.join(map(str, words))}"

    def _print(self, report: Report, batch: tuple[int, ...]) -> None:
        replay = self._replay(report, batch)
        if self._options.json:
            names = ("seed", "failure", "undecided", "text", "counts")
            self._print_json("runs", {**{name: getattr(report, name) for name in names}, "replay": replay, **report.details})
        elif report.failure or report.undecided or report.text:
            verdict = (
                f"fails: {report.failure}" if report.failure else f"is undecided: {report.undecided}" if report.undecided else "passes"
            )
            lines = [report.text.rstrip(), f"Replay: {replay}" if report.failure or report.undecided else ""]
            _write("\n".join([f"seed {report.seed} {verdict}", *(indent(each, "  ") for each in lines if each)]))

    def _print_json(self, part: str, document: Mapping[str, object]) -> None:
        if part in self._options.json_parts:
            _write(json.dumps(document))

    def _print_summary(self, seconds: float, *, is_complete: bool) -> None:
        figures = self._generator.summarize(dict(sorted(self._counts.items())))
        failures = {kind: sorted(set(seeds)) for kind, seeds in sorted(self._failures.items())}
        if self._options.json:
            totals = {"seeds": self._seed_count, "seconds": round(seconds, 3), "interrupted": not is_complete, "counts": figures}
            self._print_json("summary", {**totals, "failures": failures, "undecided": sorted(self._undecided)})
            return
        for name, figure in figures.items():
            _write(f"{figure:>12,} {name}")
        for kind, seeds in failures.items():
            _write(f"{counted(len(seeds), 'seed')} failed: {kind} ({' '.join(map(str, seeds[:SEEDS_SHOWN_MAX]))})")
        failed_count = len({seed for seeds in failures.values() for seed in seeds})
        ending = "" if is_complete else ", then interrupted"
        _write(f"{counted(self._seed_count, 'seed')} in {seconds:.0f} s{ending}: {failed_count} failed, {len(self._undecided)} undecided")


def _write(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
