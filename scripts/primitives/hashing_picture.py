"""Draws docs/images/hashing.svg, which shows a hash ring of three nodes before and after one node is removed.

python scripts/primitives/hashing_picture.py
"""

from math import cos, pi, sin
from pathlib import Path

from pictures import picture

from quorate import HashRing
from quorate.testkit.reports.svg import element, text

PAGE = Path(__file__).parents[2] / "docs/images/hashing.svg"
NODES = ("a", "b", "c")
WEIGHT = 0.1
"""This weight gives each node 16 points on the ring, few enough to tell apart in the picture. A node of weight 1 has 160 points."""
KEYS = [f"user/{number}" for number in range(60)]
OUTER, INNER, KEY = 130, 112, 95
"""The radii of the ring's outer edge, its inner edge, and the circle on which the keys are drawn."""
WIDTH, HEIGHT = 820, 330


def spot(centre: tuple[float, float], distance: float, position: float) -> tuple[float, float]:
    """Returns the coordinates of a ring position, which is measured clockwise from the top."""
    return centre[0] + distance * sin(2 * pi * position), centre[1] - distance * cos(2 * pi * position)


def arc(centre: tuple[float, float], begin: float, end: float, node: str) -> str:
    corners = [spot(centre, distance, position) for distance, position in ((OUTER, begin), (OUTER, end), (INNER, end), (INNER, begin))]
    (x1, y1), (x2, y2), (x3, y3), (x4, y4) = corners
    large = int(end - begin > 0.5)
    path = (
        f"M{x1:.1f},{y1:.1f}A{OUTER},{OUTER} 0 {large} 1 {x2:.1f},{y2:.1f}L{x3:.1f},{y3:.1f}A{INNER},{INNER} 0 {large} 0 {x4:.1f},{y4:.1f}z"
    )
    return element("path", element("title", node), d=path, class_=f"s{NODES.index(node)}")


def ring(centre: tuple[float, float], nodes: HashRing, before: HashRing, words: str) -> list[str]:
    drawn = [arc(centre, *each) for each in nodes.arcs()]
    for key in KEYS:
        x, y = spot(centre, KEY, nodes.position(key))
        node = nodes.node(key)
        drawn.append(element("circle", element("title", f"{key}: {node}"), cx=x, cy=y, r=3.5, class_=f"s{NODES.index(node)}"))
        if node != before.node(key):
            drawn.append(element("circle", cx=x, cy=y, r=6.5, class_="mark"))
    keys = [nodes.node(key) for key in KEYS]
    for number, node in enumerate(nodes):
        y = centre[1] - 22 + 20 * number
        drawn.append(element("rect", x=centre[0] - 42, y=y - 10, width=11, height=11, class_=f"s{NODES.index(node)}"))
        drawn.append(text(centre[0] - 25, y, f"{node}: {keys.count(node)} keys"))
    drawn.append(text(centre[0], centre[1] + OUTER + 22, words, "", "middle"))
    return drawn


def draw() -> str:
    before, after = HashRing(dict.fromkeys(NODES, WEIGHT)), HashRing(dict.fromkeys(NODES, WEIGHT))
    after.remove("b")
    moved = sum(before.node(key) != after.node(key) for key in KEYS)
    drawn = ring((210, 150), before, before, "a key belongs to the next point clockwise")
    drawn += ring((610, 150), after, before, f"without b: only its {moved} keys have moved")
    return picture(WIDTH, HEIGHT, "A hash ring of three nodes, before and after one node is removed", *drawn)


if __name__ == "__main__":
    PAGE.write_text(draw(), "utf-8")
