"""Checks that the memory and the open files of a run's processes do not grow.

Only comparable processes are compared. A restarted node is another process: it begins small, and grows while its caches, pools and ring
buffers fill, which is no leak. So there are two comparisons, and the one that shows more growth counts:
- within each life, without its first WARM_UP_MS: the last third with the first. It shows what a process never gives back.
- from life to life, at the same age: those in the last third of the run with those in the first. It shows what outlives a process, as a log
  that is never cut. Where nobody lives for long, this decides whether the run holds steady; a leak that ends with its process after a
  minute it cannot show, and the sentence says so.

What was held is the 90th percentile, for a moment is no growth. The process of the clients is told and not judged: it keeps what the
record is made from.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

from quorate.testkit.chaos.record import CLIENTS, Held, Ms

WARM_UP_MS = 60_000.0
JUDGED_MS_MIN = 120_000.0
"""Of a shorter time a third holds one snapshot or two, and says nothing about growth."""
AGES_MS: tuple[tuple[Ms, Ms], ...] = ((10_000.0, 20_000.0), (20_000.0, 40_000.0), (40_000.0, 80_000.0))
"""A node has caught up then, and many come to these ages even where one is killed every few seconds."""
SAMPLES_MIN = 5
"""One or two may be of an odd moment."""
GROWTH_MAX = 0.1
MEMORY_MIB = 8.0
"""By so much a node's memory goes up and down with its role and its snapshots; an allocator gives back late."""
FILES = 4
"""Connections that are being made again while faults last."""
MINUTES_MIN = f"{(WARM_UP_MS + JUDGED_MS_MIN) / 60_000:g} minutes"
RUN_MINUTES_MIN = f"{3 * JUDGED_MS_MIN / 60_000:g} minutes"
RULE = (
    f"Compared are, of each process that lived for {MINUTES_MIN}, the first and the last third of its life after its first minute; "
    f"in a run of {RUN_MINUTES_MIN} also what lives in its first third and in its last held when they were as old as each other, "
    f"from {AGES_MS[0][0] / 1_000:g} to {AGES_MS[-1][1] / 1_000:g} s. Shown is where most was added, by 90th percentiles. "
    f"A process grew if that is more than {GROWTH_MAX:.0%}, and more than {MEMORY_MIB:g} MiB or {FILES} files."
)

Pair = tuple[Sequence[Held], Sequence[Held]]
"""What is compared: earlier and later."""


@dataclass(frozen=True, slots=True)
class Stretch:
    """What was held earlier and later, by the pair that shows the most growth; and the most at any time."""

    first: float
    last: float
    highest: float

    def grew(self, noise: float) -> bool:
        return self.last - self.first > max(noise, GROWTH_MAX * self.first)


@dataclass(frozen=True, slots=True)
class Growth:
    """Of one process."""

    process: str
    memory_mib: Stretch
    files: Stretch
    is_long_lived: bool
    """Otherwise only its successive processes were compared with one another."""

    @property
    def is_judged(self) -> bool:
        return self.process != CLIENTS

    @property
    def grown(self) -> tuple[str, ...]:
        """What of it grew."""
        found = (("memory", self.memory_mib.grew(MEMORY_MIB)), ("open files", self.files.grew(FILES)))
        return tuple(what for what, grew in found if grew)


def growths(held: Mapping[str, Sequence[Held]]) -> list[Growth]:
    """Of every process of which there is anything to compare."""
    found = []
    for process, series in held.items():
        lives = [list(samples) for _, samples in groupby(series, key=lambda each: each.pid)]
        within = [pair for life in lives for pair in _thirds(life)]
        if pairs := within + _as_old_as_each_other(lives):
            memory, files = (_stretch(pairs, series, of) for of in (_memory_mib, _files))
            found.append(Growth(process, memory, files, bool(within)))
    return found


def _thirds(life: Sequence[Held]) -> list[Pair]:
    """The first and the last after the warm-up; nothing if the life was too short."""
    start_ms, end_ms = life[0].at_ms + WARM_UP_MS, life[-1].at_ms
    third_ms = (end_ms - start_ms) / 3
    if 3 * third_ms < JUDGED_MS_MIN:
        return []
    first = [each for each in life if start_ms <= each.at_ms <= start_ms + third_ms]
    return _known(first, [each for each in life if each.at_ms >= end_ms - third_ms])


def _as_old_as_each_other(lives: Sequence[Sequence[Held]]) -> list[Pair]:
    """What was held at each age in the first and in the last third of the run; nothing if these are too close to each other."""
    start_ms, end_ms = lives[0][0].at_ms, lives[-1][-1].at_ms
    third_ms = (end_ms - start_ms) / 3
    if third_ms < JUDGED_MS_MIN:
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


def _known(first: Sequence[Held], last: Sequence[Held]) -> list[Pair]:
    """Nothing if one side is empty, as that of a node which did not answer then."""
    return [(first, last)] if first and last else []


def _stretch(pairs: Iterable[Pair], series: Iterable[Held], of: Callable[[Held], float]) -> Stretch:
    first, last = max(((_high(map(of, one)), _high(map(of, two))) for one, two in pairs), key=lambda pair: pair[1] - pair[0])
    return Stretch(first, last, max(map(of, series)))


def sentence(held: Mapping[str, Sequence[Held]]) -> str:
    """For people."""
    known = {each.process: each for each in growths(held) if each.is_judged}
    if not known:
        return f"Too short to say whether memory and open files are steady: that takes {MINUTES_MIN}, or {RUN_MINUTES_MIN} with restarts."
    sentences = [complaint(held) or f"Memory and open files of {', '.join(known)} were steady."]
    if short := [process for process, each in known.items() if not each.is_long_lived and not each.grown]:
        sentences.append(f"Of {', '.join(short)} no life took {MINUTES_MIN}: late ones held as much as early ones of the same age.")
    if unknown := [process for process in held if process != CLIENTS and process not in known]:
        sentences.append(f"Not known of {', '.join(unknown)}.")
    return " ".join(sentences)


def complaint(held: Mapping[str, Sequence[Held]]) -> str:
    """The processes that grew, as a sentence; empty if none did."""
    grown = [f"{each.process} ({' and '.join(each.grown)})" for each in growths(held) if each.is_judged and each.grown]
    return f"Not steady: {', '.join(grown)}." if grown else ""


def figures(found: Sequence[Growth]) -> str:
    """One line: "n1 70 to 71 MiB, 40 to 40 files; n2 ..."."""
    parts = [(each.process, each.memory_mib, each.files) for each in found]
    return "; ".join(
        f"{process} {memory.first:.0f} to {memory.last:.0f} MiB, {files.first:.0f} to {files.last:.0f} files"
        for process, memory, files in parts
    )


def _high(values: Iterable[float]) -> float:
    """The 90th percentile."""
    ranked = sorted(values)
    return ranked[len(ranked) * 9 // 10]


def _memory_mib(held: Held) -> float:
    return held.memory_mib


def _files(held: Held) -> float:
    return held.files
