"""A generator for the tests of the seed runner, in which each seed below ten goes wrong in its own way."""

import os
import signal
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from quorate.testkit.seed_runner.generator import Generator, Report, option

FAILS, FAILS_TOO, RAISES, IS_KILLED, SEGFAULTS, HANGS, IS_UNDECIDED, BREAKS_THE_SHRINKER = range(1, 9)


@dataclass
class Faulty(Generator[tuple[int, int]]):
    size: int = option(9, "the size of a run", type=int)
    batch: int = option(1, "the number of seeds in a batch", type=int)

    @property
    def batch_count(self) -> int:
        return self.batch

    def run(self, seeds: Sequence[int]) -> Iterator[tuple[int, int]]:
        for seed in seeds:
            if seed == RAISES:
                raise ZeroDivisionError
            if seed in (IS_KILLED, SEGFAULTS):
                os.kill(os.getpid(), signal.SIGKILL if seed == IS_KILLED else signal.SIGSEGV)
            if seed == HANGS:
                threading.Event().wait()
            yield seed, self.size

    def shrink(self, run: tuple[int, int]) -> tuple[int, int]:
        assert run[0] != BREAKS_THE_SHRINKER
        return run[0], 1

    def describe(self, run: tuple[int, int]) -> Report:
        seed, size = run
        failure = "it is wrong" if seed in (FAILS, FAILS_TOO, BREAKS_THE_SHRINKER) else ""
        text = f"its size is {size}" if failure or self.show else ""
        return Report(seed, failure, text, "it is too hard" * (seed == IS_UNDECIDED), {"sizes": size}, {"size": size})
