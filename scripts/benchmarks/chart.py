"""Draws the throughput of Quorate, etcd and ZooKeeper as an SVG bar chart, from the results of scripts/bench.

    scripts/bench --against etcd,zookeeper --clients native --ops write,separate-write,read --in-flight 1,64,256 --json results.json
    PYTHONPATH=scripts python -m benchmarks.chart results.json [--output docs/images/benchmarks.svg]

Each bar is the median of the rounds. All bars share one scale, which starts at zero. Loads and systems without results are left out.
So is a round in which a system completed no request, because ZooKeeper 3.8.0 can hang if it has only one client (ZOOKEEPER-4537).
"""

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.checkouts import ROOT
from benchmarks.pictures import picture
from benchmarks.results import Results
from quorate.testkit.reports.svg import SMALL_CHARACTER_WIDTH, axis, box, element, text, text_width, ticks

PAGE = ROOT / "docs/images/benchmarks.svg"
SYSTEMS = {"quorate": "Quorate", "etcd": "etcd", "zookeeper": "ZooKeeper"}
LOADS = {
    "write": ("Writes", "{} in flight"),
    "separate-write": ("Writes from separate clients, one request each", "{} clients"),
    "read": ("Linearizable reads", "{} in flight"),
}
"""The heading of each operation, and the label of each of its groups of bars."""
COUNTS = (1, 64, 256)
WIDTH, MARGIN, LEFT, RIGHT = 820, 16, 215, 70
"""The width of the picture, and the space before the text, before the bars, and after the longest bar."""
HEADING, BAR, GAP = 26, 15, 9
"""The heights of a heading, of a bar, and of the space after a group of bars."""
TICKS_MAX = 8


class Bars(NamedTuple):
    """The results of all systems under one load."""

    heading: str
    label: str
    rates: dict[str, float]
    """The requests per second, keyed by system."""


def groups(results: Results) -> Iterator[Bars]:
    for op, (heading, label) in LOADS.items():
        for count in COUNTS:
            rounds = {system: results.values("ops_per_s", results.rows(op=op, system=system, in_flight=count)) for system in SYSTEMS}
            rates = {system: median(filter(None, each)) for system, each in rounds.items() if any(each)}
            # One separate client is the same load as one write in flight.
            if rates and (op, count) != ("separate-write", 1):
                yield Bars(heading, label.format(count), rates)


def draw(results: Results) -> str:
    """Returns the SVG file. Raises ValueError if the results contain none of the loads."""
    shown = list(groups(results))
    rate_max = max((rate for bars in shown for rate in bars.rates.values()), default=0.0)
    if not rate_max:
        raise ValueError(f"there is no result for {', '.join(LOADS)} with --in-flight {','.join(map(str, COUNTS))}")
    scale = (WIDTH - LEFT - RIGHT) / rate_max
    drawn, heading, y = [], "", MARGIN / 2
    for bars in shown:
        if bars.heading != heading:
            heading = bars.heading
            drawn += [box(0, y, WIDTH, HEADING, "page", 0), element("text", heading, x=MARGIN, y=y + 17, font_weight="bold")]
            y += HEADING
        drawn.append(text(MARGIN, y + BAR * len(bars.rates) / 2 + 3, bars.label))
        for system, rate in bars.rates.items():
            figure, right = f"{rate:,.0f}", LEFT + rate * scale
            drawn.append(text(LEFT - 8, y + 10.5, SYSTEMS[system], "tick", "end"))
            drawn.append(box(LEFT, y, rate * scale, BAR - 2, f"s{list(SYSTEMS).index(system)}", 1))
            drawn.append(box(right + 3, y, text_width(figure, SMALL_CHARACTER_WIDTH) + 6, BAR - 2, "page", 0))  # It hides the grid.
            drawn.append(text(right + 6, y + 10.5, figure, "tick"))
            y += BAR
        y += GAP
    labels = [(LEFT + rate * scale, f"{round(rate):,}") for rate in ticks(0, rate_max, TICKS_MAX)]
    grid = axis(y, labels, LEFT, WIDTH - MARGIN, MARGIN)
    drawn.append(text((LEFT + WIDTH - MARGIN) / 2, y + 36, "requests per second (higher is better)", "", "middle"))
    y += 48
    for machine in results.rows(op="environment")[:1]:
        drawn.append(text(MARGIN, y + 10, f"Three members on {machine['cores']} x {machine['cpu']}, {str(machine['date'])[:10]}", "tick"))
        y += 22
    return picture(WIDTH, y, "The requests per second of Quorate, etcd and ZooKeeper under each load", grid, *drawn)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("results", type=Path, nargs="+", metavar="FILE", help="files that scripts/bench --json has written")
    parser.add_argument("--output", type=Path, default=PAGE, metavar="FILE", help="the SVG file (default: docs/images/benchmarks.svg)")
    given = parser.parse_args()
    try:
        rows = [json.loads(line) for file in given.results for line in file.read_text("utf-8").splitlines()]
        given.output.write_text(draw(Results(rows)), "utf-8")
    except (OSError, ValueError) as error:
        print(f"cannot draw the chart: {error}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
