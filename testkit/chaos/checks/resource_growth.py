"""The rules that decide whether a process leaks, in a chaos run (`growths`) and in the soak test (`keeps_growing` and `creeps`).

A restarted node is a new process. It starts small and grows while its caches, pools and ring buffers fill, and that growth is not a leak.
A chaos run therefore makes two comparisons and uses the one that shows more growth:

- Within the lifetime of each process, excluding the first `WARM_UP_MS`, the last third is compared with the first third. This reveals
  resources that a process never releases.
- Across restarts, processes in the last third of the run are compared with processes of the same age in the first third. This reveals
  growth that outlives a process, such as a log that is never truncated. If all processes are short-lived, this comparison alone decides the
  result. It cannot reveal a leak in a process that exits after a minute, and the summary states this limitation.

Usage is measured as the 90th percentile, so that a brief spike does not count as growth. The client process is reported but not checked,
because it accumulates the data for the run record.

The soak test samples an idle cluster between its rounds. Those samples vary much less, so its rules are stricter.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from statistics import median

from quorate.testkit.chaos.record import CLIENTS, Ms, ResourceSample

WARM_UP_MS = 60_000.0
CHECKED_MS_MIN = 120_000.0
"""The shortest period that is checked for growth. The check compares the first and last thirds of the period. In a shorter period, a node
would take only one or two snapshots in each third, which is too few to show a trend.
"""
AGES_MS: tuple[tuple[Ms, Ms], ...] = ((10_000.0, 20_000.0), (20_000.0, 40_000.0), (40_000.0, 80_000.0))
"""The ranges of process age (time since the process started) in which resource usage is compared. The ages are high enough that a restarted
node has caught up, and low enough that many processes reach them even if a node is killed every few seconds.
"""
SAMPLES_MIN = 5
"""The minimum number of samples on each side of a comparison, because one or two samples could be outliers."""
GROWTH_MAX = 0.1
MEMORY_MIB = 8.0
"""The normal variation of a node's memory, caused by role changes, snapshots, and an allocator that releases memory late."""
FILES = 4
"""The normal variation in open files, caused by connections that are re-established during faults."""
MINUTES_MIN = f"{(WARM_UP_MS + CHECKED_MS_MIN) / 60_000:g} minutes"
RUN_MINUTES_MIN = f"{3 * CHECKED_MS_MIN / 60_000:g} minutes"
RULE = (
    f"For each process that ran for {MINUTES_MIN}, the first and last thirds of its lifetime are compared, excluding the first "
    f"minute. In a run of at least {RUN_MINUTES_MIN}, processes in the first and last thirds of the run are also compared at "
    f"equal ages, from {AGES_MS[0][0] / 1_000:g} to {AGES_MS[-1][1] / 1_000:g} s. The table shows the 90th percentiles of the "
    f"comparison with the largest increase. An increase counts as growth if it exceeds both {GROWTH_MAX:.0%} and {MEMORY_MIB:g} "
    f"MiB (or {FILES} files)."
)

SOAK_MINUTES_MIN, SOAK_SAMPLES_MIN = 60, 12
"""The shortest soak test that is judged. Caches and retention limits need the first third of it to fill."""
SOAK_NOISE = {"memory_mib": MEMORY_MIB, "heap_mib": 4.0, "disk_mib": 2.0, "files": 2.0, "tasks": 2.0}
"""The increase between two quarters of a soak test that is not growth. The heap is the part of the memory that is in use, and can
differ by 3 MiB after a node has recovered its state.
"""
CREEP_MIB_PER_HOUR = 1.5
"""The slowest steady growth that counts as a leak. In a run of one hour, it is only 0.25 MiB per comparison."""

Pair = tuple[Sequence[ResourceSample], Sequence[ResourceSample]]
"""The earlier and the later resource samples of one comparison."""


@dataclass(frozen=True, slots=True)
class UsageChange:
    """The change in one process's usage of one resource. The fields `first` and `last` hold the earlier and later usage, taken from the
    comparison that shows the most growth. The field `highest` holds the peak usage.
    """

    first: float
    last: float
    highest: float

    def grew(self, noise: float) -> bool:
        return self.last - self.first > max(noise, GROWTH_MAX * self.first)


@dataclass(frozen=True, slots=True)
class Growth:
    """The change in the resource usage of one process."""

    process: str
    memory_mib: UsageChange
    files: UsageChange
    is_long_lived: bool
    """True if at least one process ran long enough for its early and late usage to be compared. If False, usage was compared only across
    restarts.
    """

    @property
    def is_judged(self) -> bool:
        return self.process != CLIENTS

    @property
    def grown(self) -> tuple[str, ...]:
        """The names of the resources whose usage grew."""
        found = (("memory", self.memory_mib.grew(MEMORY_MIB)), ("open files", self.files.grew(FILES)))
        return tuple(what for what, grew in found if grew)


def growths(held: Mapping[str, Sequence[ResourceSample]]) -> list[Growth]:
    """Returns the growth of every process that has enough samples for a comparison."""
    found = []
    for process, series in held.items():
        lives = [list(samples) for _, samples in groupby(series, key=lambda each: each.pid)]
        within = [pair for life in lives for pair in _thirds(life)]
        if pairs := within + _same_age_pairs(lives):
            memory, files = (_usage_change(pairs, series, of) for of in (_memory_mib, _files))
            found.append(Growth(process, memory, files, bool(within)))
    return found


def _thirds(life: Sequence[ResourceSample]) -> list[Pair]:
    """Returns the first and last thirds of a process lifetime after the warm-up, or an empty list if the lifetime was too short."""
    start_ms, end_ms = life[0].at_ms + WARM_UP_MS, life[-1].at_ms
    third_ms = (end_ms - start_ms) / 3
    if 3 * third_ms < CHECKED_MS_MIN:
        return []
    first = [each for each in life if start_ms <= each.at_ms <= start_ms + third_ms]
    return _pair_if_sampled(first, [each for each in life if each.at_ms >= end_ms - third_ms])


def _same_age_pairs(lives: Sequence[Sequence[ResourceSample]]) -> list[Pair]:
    """Pairs samples from the first third of the run with samples from the last third that were taken at the same process age. Returns an
    empty list if the run was too short.
    """
    start_ms, end_ms = lives[0][0].at_ms, lives[-1][-1].at_ms
    third_ms = (end_ms - start_ms) / 3
    if third_ms < CHECKED_MS_MIN:
        return []
    aged = [(each.at_ms - life[0].at_ms, each) for life in lives for each in life]
    found: list[Pair] = []
    for young_ms, old_ms in AGES_MS:
        samples = [each for age_ms, each in aged if young_ms <= age_ms < old_ms]
        first = [each for each in samples if each.at_ms < start_ms + third_ms]
        last = [each for each in samples if each.at_ms >= end_ms - third_ms]
        if min(len(first), len(last)) >= SAMPLES_MIN:
            found.append((first, last))
    return found


def _pair_if_sampled(first: Sequence[ResourceSample], last: Sequence[ResourceSample]) -> list[Pair]:
    """Returns a list whose only item is the pair (`first`, `last`). Returns an empty list if either half of the pair has no samples, for
    example because the node was not responding.
    """
    return [(first, last)] if first and last else []


def _usage_change(pairs: Iterable[Pair], series: Iterable[ResourceSample], of: Callable[[ResourceSample], float]) -> UsageChange:
    first, last = max(((_p90(map(of, one)), _p90(map(of, two))) for one, two in pairs), key=lambda pair: pair[1] - pair[0])
    return UsageChange(first, last, max(map(of, series)))


def growth_summary(held: Mapping[str, Sequence[ResourceSample]]) -> str:
    """Returns a human-readable summary of the resource usage."""
    if held.keys() == {CLIENTS}:
        return "The nodes' memory and open files are sampled only in a local cluster."
    known = {each.process: each for each in growths(held) if each.is_judged}
    if not known:
        return (
            f"The run was too short to check memory and open files for growth. The check needs {MINUTES_MIN}, or {RUN_MINUTES_MIN} "
            "with restarts."
        )
    sentences = [growth_warning(held) or f"Memory and open files were stable on {', '.join(known)}."]
    if short := [process for process, each in known.items() if not each.is_long_lived and not each.grown]:
        sentences.append(
            f"No process of {', '.join(short)} ran for {MINUTES_MIN}, but processes late in the run used no more resources than "
            "earlier ones of the same age."
        )
    if unknown := [process for process in held if process != CLIENTS and process not in known]:
        sentences.append(f"There is not enough data for {', '.join(unknown)}.")
    return " ".join(sentences)


def growth_warning(held: Mapping[str, Sequence[ResourceSample]]) -> str:
    """Returns a sentence that names the processes whose usage grew, or an empty string if there are none."""
    grown = [f"{each.process} ({' and '.join(each.grown)})" for each in growths(held) if each.is_judged and each.grown]
    return f"Resource usage grew: {', '.join(grown)}." if grown else ""


def format_growth(found: Sequence[Growth]) -> str:
    """Formats the growth as one line, such as "n1 70 to 71 MiB, 40 to 40 files; n2 ..."."""
    parts = [(each.process, each.memory_mib, each.files) for each in found]
    return "; ".join(
        f"{process} {memory.first:.0f} to {memory.last:.0f} MiB, {files.first:.0f} to {files.last:.0f} files"
        for process, memory, files in parts
    )


def quarters(values: Sequence[float]) -> list[Sequence[float]]:
    return [values[index * len(values) // 4 : (index + 1) * len(values) // 4] for index in range(4)]


def keeps_growing(resource: str, values: Sequence[float]) -> bool:
    """Returns True if the usage in a soak test rises by more than its noise from the third quarter to the last."""
    return _rise(*quarters(values)[2:]) > SOAK_NOISE[resource]


def creeps(heap_mib: Sequence[float], pids: Sequence[float], minutes: float) -> bool:
    """Returns True if one process runs for the last four sixths of a soak test, and its heap grows from each sixth to the next.

    This finds a leak that is smaller than the noise, because noise does not rise every time.
    """
    start = len(heap_mib) // 3
    rise_mib = min(_rise(*pair) for pair in pairwise(quarters(heap_mib[start:])))
    return pids[start] == pids[-1] and rise_mib > CREEP_MIB_PER_HOUR * minutes / 60 / 6


def _rise(earlier: Sequence[float], later: Sequence[float]) -> float:
    """Returns how much both the median and the minimum have risen. A sawtooth therefore passes, and a peak cannot hide growth."""
    return min(median(later) - median(earlier), min(later) - min(earlier))


def _p90(values: Iterable[float]) -> float:
    ranked = sorted(values)
    return ranked[len(ranked) * 9 // 10]


def _memory_mib(held: ResourceSample) -> float:
    return held.memory_mib


def _files(held: ResourceSample) -> float:
    return held.files
