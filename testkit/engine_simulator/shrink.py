"""Shrinks a failing case to fewer steps, faults, clients and nodes that still violate the same invariant.

Two failures count as the same if they violate the same invariant, even if their traces differ. Every candidate is run from the start,
exactly as the replay command would run it, so the returned case is guaranteed to fail.

Faults are minimized with ddmin (Zeller & Hildebrandt, "Simplifying and isolating failure-inducing input", 2002). If the budget is
sufficient, every remaining fault is necessary.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import pairwise

from quorate.testkit.engine_simulator.campaign import SAFETY, Result
from quorate.testkit.engine_simulator.case import Case

# A run takes about 50 ms, so this many runs take half a minute. Most cases need only a quarter of this limit.
RUNS_MAX = 600

# If the violation occurs after the safety phase, the number of necessary steps is unknown. Bisection finds it, to this granularity.
STEPS_GRANULARITY = 16

Run = Callable[[Case], Result]
Progress = Callable[[int, Case], None]
"""A callback that receives the number of runs so far and the smallest case so far."""


class NothingToShrink(ValueError):
    """The case to be shrunk does not violate any invariant."""


@dataclass(frozen=True, slots=True)
class ShrinkResult:
    """The smallest failing case that was found."""

    case: Case
    result: Result
    runs: int
    minimal: bool
    """True if the case is minimal, meaning that every remaining fault is necessary and the search found no failing case with fewer steps,
    clients or nodes. False if shrinking stopped early.
    """


class _BudgetExhausted(Exception):
    """The shrinker has reached its maximum number of runs."""


def shrink(case: Case, run: Run, *, runs_max: int = RUNS_MAX, progress: Progress = lambda runs, case: None) -> ShrinkResult:
    """Returns the smallest case that fails in the same way as `case`.

    Raises `NothingToShrink` if `case` does not fail. Ctrl-C stops the search and returns the smallest case so far.
    """
    shrinking = _Shrinker(case, run, runs_max, progress)
    try:
        shrinking.go()
        minimal = True
    except _BudgetExhausted, KeyboardInterrupt:
        minimal = False
    return ShrinkResult(shrinking.best, shrinking.result, shrinking.runs, minimal)


class _Shrinker:
    """The state of a shrinking search: the smallest failing case so far, and the cases that have been tried."""

    def __init__(self, case: Case, run: Run, runs_max: int, progress: Progress) -> None:
        self._run = run
        self._runs_max = runs_max
        self._progress = progress
        self._tried: dict[Case, Result | None] = {}
        """The result of each case that has been run. The result is None if the case did not violate the original invariant."""
        self.runs = 1
        self.result = run(case)
        if self.result.violation is None:
            raise NothingToShrink(f"seed {case.seed} violates no invariant, so there is nothing to shrink")
        self._invariant = self.result.violation.invariant
        self._take(case, self.result)
        self._whole = self.best

    def go(self) -> None:
        """Applies all reductions repeatedly until none of them makes the case smaller."""
        before = None
        while before != self.best:
            before = self.best
            self._fewer_steps()
            self._fewer_faults()
            self._fewer_steps()
            self._fewer_clients()
            self._fewer_nodes()

    def _take(self, case: Case, result: Result) -> None:
        """Records the given case as the smallest failing case so far. If it failed in the safety phase, the steps after the failure are
        dropped.
        """
        self.best = replace(case, steps=result.events) if result.phase == SAFETY else case
        self.result = result
        self._progress(self.runs, self.best)

    def _fails(self, case: Case) -> bool:
        if case not in self._tried:
            if self.runs >= self._runs_max:
                raise _BudgetExhausted
            self.runs += 1
            result = self._run(case)
            same = result.violation is not None and result.violation.invariant == self._invariant
            self._tried[case] = result if same else None
        failed = self._tried[case]
        if failed is not None:
            self._take(case, failed)
        return failed is not None

    # --- reductions ---

    def _fewer_steps(self) -> None:
        less = 0 if self.result.phase == SAFETY else self.best.steps // 2
        while less >= STEPS_GRANULARITY:
            shorter = self.best.steps - less
            if not self._fails(replace(self.best, steps=shorter)):
                less //= 2
            less = min(less, self.best.steps // 2)

    def _fewer_faults(self) -> None:
        kept = [injected.number for injected in self.result.injected_faults]
        if not kept or self._only([]) or not self._only(kept):
            return
        parts = 2
        while len(kept) > 1:
            found = next((candidate for candidate in candidates(kept, parts) if self._only(candidate[0])), None)
            if found is not None:
                kept, parts = found
            elif parts < len(kept):
                parts = min(2 * parts, len(kept))
            else:
                return

    def _only(self, numbers: list[int]) -> bool:
        return self._fails(replace(self.best, only=frozenset(numbers)))

    def _fewer_clients(self) -> None:
        for clients in range(1, self.result.settings.clients):
            if self._fails(replace(self.best, clients=clients)):
                return

    def _fewer_nodes(self) -> None:
        """Tries clusters with fewer nodes.

        Faults hit different nodes in a smaller cluster, so faults that were already omitted may be needed to reproduce the failure. The
        next pass minimizes the faults again.
        """
        for nodes in range(1, self.result.settings.nodes):
            if self._fails(replace(self.best, nodes=nodes)) or self._fails(replace(self._whole, nodes=nodes, clients=self.best.clients)):
                return


def candidates(kept: list[int], parts: int) -> Iterator[tuple[list[int], int]]:
    """Yields the ddmin candidates. The remaining faults (`kept`) are split into a number of subsets (`parts`). Each subset is yielded
    first, and then the complement of each subset.

    Each candidate is paired with the number of subsets to use next if that candidate fails.
    """
    cuts = list(pairwise(len(kept) * part // parts for part in range(parts + 1)))
    for first, end in cuts:
        yield kept[first:end], 2
    if parts > 2:  # with two parts, each is the complement of the other
        for first, end in cuts:
            yield kept[:first] + kept[end:], parts - 1
