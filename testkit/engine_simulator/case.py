"""A test case, which is a simulator run as specified on the command line: a seed, plus the overrides that shrinking has applied.

A run depends only on its test case. Equal test cases produce the same events for a given engine, so a test case reproduces a failure and
the shrinker can cache the results of runs.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass

from quorate.protocols.core import StateMachine
from quorate.protocols.shared.sessions import Sessions
from quorate.testkit.engine_simulator.campaign import EVENTS, Campaign, Result
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.faults.nemesis import MANUAL_PROMOTION_FIRST_NUMBER
from quorate.testkit.engine_simulator.swarm import swarm
from quorate.testkit.engine_simulator.world.disk import SimulatedDisk
from quorate.testkit.engine_simulator.world.node import Node

FAULT_NUMBER_MAX = 1_000_000
"""The highest fault sequence number that `--only` accepts. No practical run injects this many faults."""
NONE = "none"
"""The text form of an empty set of fault numbers."""


@dataclass(frozen=True, slots=True)
class Case:
    """The parameters of one simulator run. Any parameter that is None is derived from the seed."""

    seed: int
    steps: int = EVENTS
    nodes: int | None = None
    clients: int | None = None
    only: frozenset[int] | None = None
    """The sequence numbers of the faults to inject, or None to inject all faults."""

    def options(self) -> str:
        """Returns the `quorate sim` options that run this case."""
        words = [f"--seed {self.seed}"]
        if self.steps != EVENTS:
            words.append(f"--steps {self.steps}")
        if self.nodes is not None:
            words.append(f"--nodes {self.nodes}")
        if self.clients is not None:
            words.append(f"--clients {self.clients}")
        if self.only is not None:
            words.append(f"--only {format_numbers(self.only)}")
        return " ".join(words)


@dataclass(frozen=True, slots=True)
class SystemUnderTest:
    """The system under test: an engine, its driver and disk, and the session layer above it."""

    engine: Engine
    node_class: type[Node] = Node
    disk_class: type[SimulatedDisk] = SimulatedDisk
    sessions: Callable[[StateMachine], StateMachine] = Sessions

    def run(self, case: Case, *, trace: bool = False) -> Result:
        settings = swarm(case.seed, case.nodes)
        if case.clients is not None:
            settings.clients = case.clients
        # Each injected fault is an event, so there are never more faults than steps.
        all_of_them = frozenset(range(case.steps)) | frozenset(
            range(MANUAL_PROMOTION_FIRST_NUMBER, MANUAL_PROMOTION_FIRST_NUMBER + case.steps)
        )
        omitted = frozenset() if case.only is None else all_of_them - case.only
        campaign = Campaign(
            self.engine,
            case.seed,
            settings=settings,
            node_class=self.node_class,
            disk_class=self.disk_class,
            sessions=self.sessions,
            omitted=omitted,
            trace=trace,
        )
        return campaign.run(case.steps)


def format_numbers(numbers: frozenset[int]) -> str:
    """Formats numbers as a list with ranges, such as "3,5-9". An empty set is formatted as "none"."""
    ranges: list[list[int]] = []
    for number in sorted(numbers):
        if ranges and ranges[-1][1] == number - 1:
            ranges[-1][1] = number
        else:
            ranges.append([number, number])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges) or NONE


def parse_numbers(text: str) -> frozenset[int]:
    """Parses a string produced by `format_numbers`. Raises ValueError if the text is invalid."""
    if text == NONE:
        return frozenset()
    found: set[int] = set()
    for part in text.split(","):
        match = re.fullmatch(r"([0-9]{1,9})(?:-([0-9]{1,9}))?", part)
        if match is None:
            raise ValueError(f"expected numbers and ranges such as '3,5-9', or the word {NONE!r}, got {part!r}")
        first, last = int(match[1]), int(match[2] or match[1])
        if last < first:
            raise ValueError(f"a range must start with the smaller number, got {part}")
        if last > FAULT_NUMBER_MAX:
            raise ValueError(f"a fault number must be at most {FAULT_NUMBER_MAX}, got {last}")
        found.update(range(first, last + 1))
    return frozenset(found)
