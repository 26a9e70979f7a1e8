"""Draws the picture in docs/guides/gossip.md, which shows how news of a failure spreads among 100 gossip nodes in virtual time.

python scripts/primitives/gossip_spread.py > docs/images/gossip.svg
"""

from collections.abc import Sequence
from typing import NamedTuple

from markupsafe import Markup

from quorate.protocols.gossip import Status
from quorate.testkit.engine_simulator.gossip import GossipWorld
from quorate.testkit.reports.svg import axis, element, figure, group, line, text

NODES = [f"n{number:02}" for number in range(100)]
VICTIM = "n50"
SEED = 1
SETTLED_MS = 10_000
STEP_MS = 20
END_MS = 8_000

WIDTH, LEFT, RIGHT = 920.0, 40.0, 900.0
TOP, BOTTOM = 215.0, 345.0
"""The vertical bounds of the curves."""
DOT_STEP = 12.0
GRID = 10
STYLE = """
.page { fill: #ffffff } text { fill: #1c232b; font: 13px system-ui, sans-serif } .tick { fill: #4d5966; font-size: 12px }
.alive { fill: #c9d3dd } .suspect { fill: #e69f00 } .dead { fill: #b5322a } .victim { stroke: #1c232b; stroke-width: 2 }
.area { fill-opacity: 0.75 } text.know { fill: #ffffff } .axis { stroke: #55616e } .grid { stroke: #dde3e9 }
@media (prefers-color-scheme: dark) {
.page { fill: #10151b } text { fill: #e8edf2 } .tick { fill: #a9b5c1 } .alive { fill: #3a4653 } .dead { fill: #e2574c }
.victim { stroke: #e8edf2 } .axis { stroke: #93a1b0 } .grid { stroke: #28313b } }
"""


class Moment(NamedTuple):
    """A snapshot of how each surviving node sees the killed node. `ms` is the time since the kill, in milliseconds."""

    ms: int
    statuses: Sequence[Status]

    def count(self, *statuses: Status) -> int:
        return sum(status in statuses for status in self.statuses)


def moments() -> list[Moment]:
    world = GossipWorld(NODES, SEED)
    world.advance(SETTLED_MS)
    world.crash(VICTIM)
    seen = []
    for ms in range(0, END_MS + 1, STEP_MS):
        seen.append(Moment(ms, [world[name].members[VICTIM].status for name in world.running]))
        world.advance(STEP_MS)
    return seen


def first(seen: Sequence[Moment], count: int, *statuses: Status) -> Moment:
    """Returns the first moment at which at least `count` nodes see the killed node in one of the given statuses."""
    return next(moment for moment in seen if moment.count(*statuses) >= count)


def snapshot(left: float, moment: Moment, words: str) -> Markup:
    """Draws a grid with one dot for each node."""
    dots = []
    thoughts = iter(moment.statuses)
    for number, name in enumerate(NODES):
        status = Status.DEAD if name == VICTIM else next(thoughts)
        x, y = left + number % GRID * DOT_STEP + 6, 50 + number // GRID * DOT_STEP
        dots.append(element("circle", cx=x, cy=y, r=4.5, class_=f"{status.name.lower()}{' victim' if name == VICTIM else ''}"))
    return group(text(left, 20, f"{moment.ms / 1000:.1f} s"), text(left, 36, words, "tick"), *dots)


def curve(seen: Sequence[Moment], name: str, *statuses: Status) -> Markup:
    """Draws a filled curve that shows how many nodes see the killed node in one of the given statuses."""
    points = "".join(f"L{along(moment.ms):.1f},{height(moment.count(*statuses)):.1f}" for moment in seen)
    return element("path", d=f"M{LEFT},{BOTTOM}{points}L{RIGHT},{BOTTOM}z", class_=f"area {name}")


def along(ms: int) -> float:
    return LEFT + (RIGHT - LEFT) * ms / END_MS


def height(count: int) -> float:
    return BOTTOM - (BOTTOM - TOP) * count / (len(NODES) - 1)


def picture(seen: Sequence[Moment]) -> Markup:
    others = len(NODES) - 1
    suspected, known = (Status.SUSPECT, Status.DEAD), (Status.DEAD,)
    shown = (
        (seen[0], "kill -9"),
        (first(seen, 1, *suspected), "first suspicions"),
        (first(seen, others // 2, *suspected), "half suspect it"),
        (first(seen, others, *suspected), "all suspect it"),
        (first(seen, others // 2, *known), "half declare it dead"),
        (first(seen, others, *known), "all declare it dead"),
    )
    step = (RIGHT - LEFT + 30) / len(shown)
    marks = [(along(ms), f"{ms // 1000} s") for ms in range(0, END_MS + 1, 1_000)]
    return figure(
        WIDTH,
        375,
        f"All {others} nodes suspect the killed node after {shown[3][0].ms / 1000:.1f} s and declare it dead after "
        f"{shown[5][0].ms / 1000:.1f} s",
        element("style", Markup(STYLE)),
        element("rect", width=WIDTH, height=375, class_="page"),
        *(snapshot(LEFT + place * step, moment, words) for place, (moment, words) in enumerate(shown)),
        axis(BOTTOM, marks, LEFT, RIGHT, TOP),
        curve(seen, "suspect", *suspected),
        curve(seen, "dead", *known),
        *(line(LEFT - 4, height(count), LEFT, height(count), "axis") for count in (0, others)),
        *(text(LEFT - 8, height(count) + 4, str(count), "tick", "end") for count in (0, others)),
        text(along(3_600), height(others // 2), "suspected"),
        text(along(7_450), height(others // 2), "dead", "know"),
    )


if __name__ == "__main__":
    print(picture(moments()))
