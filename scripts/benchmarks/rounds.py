"""Orders the measurements of a workload, so that a slowdown of the machine affects all systems alike."""

import sys
import time
from collections.abc import Iterable, Iterator


def turns[Load, System](
    round_count: int, loads: Iterable[Load], systems: Iterable[System], *, warm_up: int = 0
) -> Iterator[tuple[int, Load, System]]:
    """Yields the round, the load and the system of each measurement. The `warm_up` rounds come first, and have negative numbers.

    All systems run a load before the next load begins, and a different system goes first in each round.
    """
    loads, systems = list(loads), list(systems)
    for number in range(-warm_up, round_count) if systems else ():
        first = number % len(systems)
        for load in loads:
            progress(f"round {number + 1} of {round_count}: {load}" if number >= 0 else f"warming up: {load}")
            for system in systems[first:] + systems[:first]:
                yield number, load, system


def progress(text: str) -> None:
    print(f"{time.strftime('%H:%M:%S')}  {text}", file=sys.stderr, flush=True)
