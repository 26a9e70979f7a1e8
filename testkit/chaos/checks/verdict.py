"""The verdict of a run from its evidence. A pure function from the observations to the verdict and its reasons.

A violation always counts, whatever else happened. UNKNOWN is no pass. A run that does not test what it should is inconclusive: a fault had
no effect, a phase had too few operations, the proxy died, or the run was interrupted."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from quorate.testkit.chaos.record import Ending, FaultBand, Replica, RunVerdict
from quorate.testkit.checkers.verdict import Answer, Verdict

ACKNOWLEDGED_MIN = 1_000
"""Operations before, during and after the faults, if the workload says nothing else: with fewer, a faulty service might pass by chance."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything that the verdict is based on."""

    checks: tuple[Verdict, ...] = ()
    bands: tuple[FaultBand, ...] = ()
    drawn: frozenset[str] = frozenset()
    """The ids of those that the seed chose: single ones may have no effect, as a torn frame on an idle link, but not all."""
    idle: frozenset[str] = frozenset()
    """The ids of those of which a part had no effect."""
    acknowledged_min: int = ACKNOWLEDGED_MIN
    acknowledged_before: int = 0
    acknowledged_during: int = 0
    """While a fault was active and a majority could answer, even if slowly."""
    majority_ms: float = 0.0
    """How long that was; 0: the faults never left a majority, so no operations are required then."""
    acknowledged_after: int = 0
    hot_key: bool = True
    endings: tuple[Ending, ...] = ()
    """Nodes that stopped although the run had not told them to."""
    stalls: tuple[tuple[float, float], ...] = ()
    """No write was acknowledged for so long although a majority was sound: from, to in ms."""
    deadline_ms: float = 0.0
    converged: Mapping[str, Replica] = field(default_factory=dict)
    unconverged: str = ""
    """Why the nodes did not reach the same index in time."""
    unhealed: str = ""
    """Faults that could not be undone."""
    troubles: tuple[str, ...] = ()
    """Whole sentences: the proxy died, the run was interrupted, a fault could not begin."""
    left_out: int = 0
    """Optional faults that were planned and skipped."""
    planned: int = 0
    growth: str = ""
    """The processes whose memory or open files grew, as a sentence."""


def judge(evidence: Evidence) -> tuple[RunVerdict, tuple[str, ...]]:
    """The verdict, and its reasons as sentences, the most important first."""
    violated, unknown, inconclusive = (tuple(rule(evidence)) for rule in (_violations, _unknowns, _inconclusive))
    notes = tuple(_notes(evidence))
    reasons = violated + unknown + inconclusive + notes
    if violated:
        return RunVerdict.VIOLATED, reasons
    if unknown:
        return RunVerdict.UNKNOWN, reasons
    if inconclusive:
        return RunVerdict.INCONCLUSIVE, reasons
    return RunVerdict.PASSED, ("Every history has an explanation, and all nodes hold the same state.", *notes)


def _notes(evidence: Evidence) -> Iterator[str]:
    """Notes that do not change the verdict."""
    if evidence.left_out:
        yield f"Planned and not done: {evidence.left_out} of {evidence.planned} faults; the record says which, and why."
    if evidence.growth:
        yield evidence.growth


def _violations(evidence: Evidence) -> Iterator[str]:
    for check in evidence.checks:
        if check.answer is Answer.INVALID:
            yield f"{check.model}: {check.reason}"
    for ending in evidence.endings:
        if not ending.explained_by:
            words = f" Its log ends: {ending.log[-1]}" if ending.log else ""
            yield f"{ending.node} stopped by itself at {ending.at_ms / 1_000:.1f} s, and no fault explains it: {ending.what}.{words}"
    by_index: dict[int, dict[str, list[str]]] = {}
    for name, replica in evidence.converged.items():
        by_index.setdefault(replica.index, {}).setdefault(replica.digest, []).append(name)
    for index, digests in by_index.items():
        if len(digests) > 1:
            sides = " and ".join(", ".join(names) for names in digests.values())
            yield f"The states differ at one index, {index}: those of {sides}."
    if evidence.unconverged:
        yield f"The cluster did not converge: {evidence.unconverged}."
    for start, end in evidence.stalls:
        yield (
            f"No write was acknowledged for {(end - start) / 1_000:.1f} s, from {start / 1_000:.1f} s on, although a majority was sound "
            f"and connected; {evidence.deadline_ms / 1_000:.1f} s are allowed."
        )


def _unknowns(evidence: Evidence) -> Iterator[str]:
    for check in evidence.checks:
        if check.answer is Answer.UNKNOWN:
            yield f"{check.model}: {check.reason}"
    if not evidence.checks:
        yield "No history was checked."
    if not evidence.converged and not evidence.unconverged:
        yield "The final states were not compared."


def _inconclusive(evidence: Evidence) -> Iterator[str]:
    yield from evidence.troubles
    if evidence.unhealed:
        yield f"Not everything healed: {evidence.unhealed}."
    untouched = [band for band in evidence.bands if band.id in evidence.idle or not any(band.touched.values())]
    if not evidence.bands:
        yield "No fault was injected."
    elif len(untouched) == len(evidence.bands):
        yield "No fault touched a frame or a process."
    else:
        yield from (
            f"A fault, or a part of it, touched no frame and no process: {band.text}."
            for band in untouched
            if band.id not in evidence.drawn
        )
    counts = [("before", evidence.acknowledged_before), ("after", evidence.acknowledged_after)]
    if evidence.majority_ms:
        counts.insert(1, ("during", evidence.acknowledged_during))
    for when, count in counts:
        if count < evidence.acknowledged_min:
            yield f"Only {count:,} operations were acknowledged {when} the faults; fewer than {evidence.acknowledged_min:,} show nothing."
    if not evidence.hot_key:
        yield "No key was hot: clients that never meet cannot contradict one another."
