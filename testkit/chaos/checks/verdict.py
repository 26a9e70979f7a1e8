"""Derives the verdict of a chaos run, and the reasons for that verdict, from the collected evidence. The derivation is a pure function.

A violation always counts, regardless of what else happened. UNKNOWN is not a pass. A run is inconclusive if it did not test what it was
meant to test: a fault had no effect, a phase had too few operations, the proxy died, or the run was interrupted. `interference` has the
rules for faults that the run did not control.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from quorate.testkit.chaos.checks.interference import foreign_during, other_foreign_faults, spoiled_faults
from quorate.testkit.chaos.checks.node_failures import FOREIGN, UNSEEN
from quorate.testkit.chaos.record import FaultBand, NodeExit, ReplicaDigest, RunVerdict
from quorate.testkit.checkers.verdict import Validity, Verdict

ACKNOWLEDGED_MIN = 1_000
"""The default minimum number of acknowledged operations in each phase (before, during and after the faults). With fewer operations, a
faulty service might pass by chance.
"""


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything that the verdict is based on."""

    checks: tuple[Verdict, ...] = ()
    bands: tuple[FaultBand, ...] = ()
    drawn: frozenset[str] = frozenset()
    """The IDs of the randomly chosen faults. Such a fault may have no effect, for example if it truncates frames on a link that is idle.
    That is acceptable as long as at least one fault in the run has an effect.
    """
    idle: frozenset[str] = frozenset()
    """The IDs of the faults that had no effect. A combination of faults is included if any of its parts had no effect."""
    cut_short: frozenset[str] = frozenset()
    """The IDs of the faults that something else ended early."""
    foreign: tuple[FaultBand, ...] = ()
    """The faults that the run did not inject."""
    acknowledged_min: int = ACKNOWLEDGED_MIN
    acknowledged_before: int = 0
    acknowledged_during: int = 0
    """The number of operations acknowledged while a fault was active and a majority could respond, however slowly."""
    majority_ms: float = 0.0
    """The total time during which a fault was active and a majority could respond. If it is 0, no operations are required during the
    faults.
    """
    acknowledged_after: int = 0
    hot_key: bool = True
    endings: tuple[NodeExit, ...] = ()
    """The nodes that stopped unexpectedly."""
    stalls: tuple[tuple[float, float], ...] = ()
    """The (start, end) in ms of each period in which no write was acknowledged despite a healthy majority."""
    deadline_ms: float = 0.0
    elections_ms: tuple[float, ...] = ()
    """The times of the elections that the scenario forbids."""
    failed_writes_ms: tuple[float, ...] = ()
    """The start times of the unsuccessful writes, if the scenario forbids them."""
    converged: Mapping[str, ReplicaDigest] = field(default_factory=dict)
    unconverged: str = ""
    """The reason why the nodes did not all apply the log up to the same index before the timeout."""
    unconverged_ms: tuple[float, float] = (0.0, 0.0)
    """The period in which the run waited for that."""
    diverged: str = ""
    """A description of the replicas that differ."""
    unhealed: str = ""
    """A description of the faults that could not be healed."""
    troubles: tuple[str, ...] = ()
    """Sentences that describe problems with the run itself, such as a dead proxy, an interruption, or a fault that could not be
    injected.
    """
    left_out: int = 0
    """The number of optional faults that were planned but skipped."""
    planned: int = 0
    growth: str = ""
    """A sentence that names the processes whose memory usage or number of open files grew."""


def judge(evidence: Evidence) -> tuple[RunVerdict, tuple[str, ...]]:
    """Returns the verdict and its reasons, most important first."""
    violated, unknown, inconclusive = (tuple(rule(evidence)) for rule in (_violations, _unknowns, _inconclusive))
    notes = tuple(_notes(evidence))
    reasons = violated + unknown + inconclusive + notes
    if violated:
        return RunVerdict.VIOLATED, reasons
    if unknown:
        return RunVerdict.UNKNOWN, reasons
    if inconclusive:
        return RunVerdict.INCONCLUSIVE, reasons
    return RunVerdict.PASSED, ("Every history is valid, and all nodes have the same state.", *notes)


def _notes(evidence: Evidence) -> Iterator[str]:
    """Yields notes that do not affect the verdict."""
    yield from other_foreign_faults(evidence.bands, evidence.foreign)
    if evidence.left_out:
        yield f"Skipped {evidence.left_out} of {evidence.planned} planned faults. The run record lists them with the reasons."
    if evidence.growth:
        yield evidence.growth


def _violations(evidence: Evidence) -> Iterator[str]:
    for check in evidence.checks:
        if check.answer is Validity.INVALID:
            yield f"{check.model}: {check.reason}"
    for ending in evidence.endings:
        if not ending.explained_by:
            words = f" Last log line: {ending.log[-1]}" if ending.log else ""
            yield f"{ending.node} stopped unexpectedly at {ending.at_ms / 1_000:.1f} s, and no fault explains it: {ending.what}.{words}"
    by_index: dict[int, dict[str, list[str]]] = {}
    for name, replica in evidence.converged.items():
        by_index.setdefault(replica.index, {}).setdefault(replica.digest, []).append(name)
    for index, digests in by_index.items():
        if len(digests) > 1:
            sides = " and ".join(", ".join(names) for names in digests.values())
            yield f"The replica states differ at index {index}, between {sides}."
    if evidence.diverged:
        yield f"The cluster did not converge: {evidence.diverged}."
    yield from _liveness_failures(evidence, near_foreign_fault=False)


def _liveness_failures(evidence: Evidence, *, near_foreign_fault: bool) -> Iterator[str]:
    """Yields either the failures that a foreign fault may have caused, or all others."""

    def is_selected(start_ms: float, end_ms: float) -> bool:
        return near_foreign_fault == bool(foreign_during(evidence.foreign, start_ms, end_ms, evidence.deadline_ms))

    if evidence.unconverged and is_selected(*evidence.unconverged_ms):
        yield f"The cluster did not converge: {evidence.unconverged}."
    although = "" if near_foreign_fault else ", although the known faults left a majority healthy and connected"
    for start, end in evidence.stalls:
        if is_selected(start, end):
            yield (
                f"No write was acknowledged for {(end - start) / 1_000:.1f} s starting at {start / 1_000:.1f} s{although}. "
                f"The limit is {evidence.deadline_ms / 1_000:.1f} s."
            )
    for all_ms, expected, found in (
        (evidence.elections_ms, "a stable leader", "Elections"),
        (evidence.failed_writes_ms, "every write to succeed", "Failed or timed-out writes"),
    ):
        if times_ms := [at_ms for at_ms in all_ms if is_selected(at_ms, at_ms)]:
            yield f"The scenario expects {expected}. {found}: {len(times_ms):,}, starting at {min(times_ms) / 1_000:.1f} s."


def _unknowns(evidence: Evidence) -> Iterator[str]:
    for check in evidence.checks:
        if check.answer is Validity.UNKNOWN:
            yield f"{check.model}: {check.reason}"
    if not evidence.checks:
        yield "No history was checked."
    if not evidence.converged and not evidence.unconverged:
        yield "The final states were not compared."


def _inconclusive(evidence: Evidence) -> Iterator[str]:
    yield from evidence.troubles
    yield from spoiled_faults(evidence.bands, evidence.cut_short, evidence.foreign)
    for failure in _liveness_failures(evidence, near_foreign_fault=True):
        yield f"{failure} The cause may be {FOREIGN}."
    for ending in evidence.endings:
        if ending.explained_by in (FOREIGN, UNSEEN):
            yield f"{ending.node} stopped at {ending.at_ms / 1_000:.1f} s, after {ending.explained_by}."
    if evidence.unhealed:
        yield f"The cluster was not fully healed: {evidence.unhealed}."
    untouched = [band for band in evidence.bands if band.id in evidence.idle or not any(band.touched.values())]
    if not evidence.bands:
        yield "No fault was injected."
    elif len(untouched) == len(evidence.bands):
        yield "No fault is known to have affected any frame or process."
    else:
        yield from (
            f"A fault, or a part of it, affected no frame or process: {band.text}."
            if band.touched
            else f"The effects of a fault were not counted, for example because another program restarted its node: {band.text}."
            for band in untouched
            if band.id not in evidence.drawn | evidence.cut_short
        )
    counts = [("before", evidence.acknowledged_before), ("after", evidence.acknowledged_after)]
    if evidence.majority_ms:
        counts.insert(1, ("during", evidence.acknowledged_during))
    for when, count in counts:
        if count < evidence.acknowledged_min:
            yield (
                f"Only {count:,} operations were acknowledged {when} the faults, but at least {evidence.acknowledged_min:,} are required."
                + " Use a longer --duration." * (when == "during")
            )
    if not evidence.hot_key:
        yield "The load had no hot key, and clients that never contend cannot reveal an inconsistency."
