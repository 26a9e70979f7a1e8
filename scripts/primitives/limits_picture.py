"""Draws docs/images/limits.svg, which shows the requests that each rate limit algorithm allows when all are given the same traffic.

The limiters use a manual clock. Run `python scripts/primitives/limits_picture.py` to update the picture.
"""

from pathlib import Path

from quorate import ManualClock, RateLimiter
from quorate.testkit.reports.svg import axis, box, element, figure, line, text

PAGE = Path(__file__).parents[2] / "docs/images/limits.svg"
COUNT = 10
PERIOD_MS = 1_000
REQUESTS_MS = [*range(700, 2_400, 20), *range(3_200, 4_300, 20)]
"""The request times of a client that far exceeds the limit. The client starts just before the end of a one-second window, and later stops
sending for a while.
"""
END_MS = 4_500
LIMITERS: dict[str, dict[str, object]] = {
    "burst=10 (default)": {},
    "burst=1": {"burst": 1},
    "exact=True": {"exact": True},
    "sliding-counter": {"algorithm": "sliding-counter"},
    "fixed-window": {"algorithm": "fixed-window"},
    "warm_up=1": {"warm_up": 1},
}
LEFT, WIDTH, RIGHT = 170, 640, 110
ROW, TOP = 34, 30
STYLE = """
text { font: 12px ui-monospace, monospace; fill: #1c232b; } .tick { font-size: 11px; fill: #4d5966; }
.page { fill: #ffffff; } .asked { stroke: #b6bfca; } .passed { stroke: #2563c9; stroke-width: 2; } .worst { fill: #ffe2c4; }
.grid { stroke: #e3e7ec; } .axis { stroke: #93a1b0; }
@media (prefers-color-scheme: dark) {
text { fill: #e8edf2; } .tick { fill: #a9b5c1; } .page { fill: #10151b; } .asked { stroke: #46525f; } .passed { stroke: #7fb0ff; }
.worst { fill: #5a3714; } .grid { stroke: #232c36; } .axis { stroke: #55616e; }
}"""


def allowed_times(settings: dict[str, object]) -> list[int]:
    clock = ManualClock()
    # The types match the entries of LIMITERS.
    limiter = RateLimiter("picture", rate=f"{COUNT}/s", clock=clock, **settings)  # type: ignore[arg-type]
    passed = []
    for request_ms in REQUESTS_MS:
        clock.advance((request_ms - clock.now_ms()) / 1000)
        if limiter.allow():
            passed.append(request_ms)
    return passed


def worst_second(times: list[int]) -> tuple[int, int]:
    """Returns the number of requests in the busiest second, and the negated start time of that second."""
    return max((sum(begin <= time < begin + PERIOD_MS for time in times), -begin) for begin in times)


def draw() -> str:
    def x(ms: float) -> float:
        return LEFT + WIDTH * ms / END_MS

    def marks(times: list[int], top: float, class_: str) -> list[str]:
        return [line(x(time), top + 4, x(time), top + ROW - 10, class_) for time in times]

    bottom = TOP + ROW * (len(LIMITERS) + 1)
    drawn = [text(LEFT + WIDTH + 12, TOP - 12, "peak/second", "tick"), text(LEFT - 12, TOP + 18, "requests", "", "end")]
    seconds = [(x(ms), f"{ms // 1000} s") for ms in range(0, END_MS, PERIOD_MS)]
    drawn += [axis(bottom, seconds, LEFT, LEFT + WIDTH, TOP), *marks(REQUESTS_MS, TOP, "asked")]
    for number, (name, settings) in enumerate(LIMITERS.items(), 1):
        top = TOP + ROW * number
        times = allowed_times(settings)
        most, begin = worst_second(times)
        drawn.append(box(x(-begin) - 2, top, x(PERIOD_MS) - LEFT, ROW - 6, "worst"))
        drawn += marks(times, top, "passed")
        drawn += [text(LEFT - 12, top + 18, name, "", "end"), text(LEFT + WIDTH + 12, top + 18, str(most))]
    width, height = LEFT + WIDTH + RIGHT, bottom + 28
    label = "The requests that each algorithm allows at 10 per second, with its busiest second highlighted"
    return figure(width, height, label, element("style", STYLE), element("rect", width=width, height=height, class_="page"), *drawn)


if __name__ == "__main__":
    PAGE.write_text(f"{draw()}\n", "utf-8")
