"""Lays out the picture of the nodes and their links, which templates/topology.html draws.

A link is drawn as working only if both of its nodes respond and neither reports a problem. Its injected faults come from the proxy.
"""

from collections.abc import Iterator, Mapping
from itertools import combinations
from math import cos, hypot, sin, tau
from typing import NamedTuple

from quorate.cluster.client.faults import CUT, IMPAIRED, LINK, LinkFault
from quorate.cluster.overview.view import NodeView, View

NODES_MAX = 10
"""The largest cluster that is drawn. The labels of more nodes would overlap."""
WIDTH, RING_RADIUS, HEIGHT_PER_NODE, NODE_RADIUS, LABEL_OFFSET, LINE_HEIGHT, MARGIN = 440, 108, 21, 19, 27, 14, 6
LANE_OFFSET = 5
"""The distance of each direction from the middle of a link whose directions differ."""
INSIDE_CHARACTERS_MAX, LABEL_CHARACTERS_MAX = 3, 10
CLIENT = "client"
WORKING, BROKEN, UNKNOWN = "working", "broken", "unknown"
LEGEND = {WORKING: "working", CUT: "cut by a fault", IMPAIRED: "impaired by a fault", BROKEN: "broken", UNKNOWN: "unknown"}
UP = "up"
WITHOUT_ROLE = ("failed", "starting", "not a member", "other disk")


class Condition(NamedTuple):
    """A node's role, and separately its state, such as "up", "down" or "starting"."""

    role: str
    state: str
    kind: str
    """The CSS class of the role: "leader", "wrong" or an empty string."""


class Label(NamedTuple):
    """One line of text beside a node."""

    text: str
    kind: str
    y: float


class Vertex(NamedTuple):
    """A node in the picture."""

    name: str
    inside: str
    kind: str
    description: str
    x: float
    y: float
    label_x: float
    anchor: str
    labels: list[Label]


class Edge(NamedTuple):
    """A link in the picture, or one direction of a link whose directions differ."""

    key: str
    state: str
    description: str
    path: str
    sign: str
    """The path of the arrowhead or the cross on the line, if there is one."""
    is_of_leader: bool


class Topology(NamedTuple):
    """The whole picture."""

    view_box: str
    vertices: list[Vertex]
    edges: list[Edge]
    legend: Mapping[str, str]
    description: str
    """The text alternative."""
    node_radius: int = NODE_RADIUS


def condition(view: View, node: NodeView) -> Condition:
    if node.reported is None:
        return Condition("unknown", "down" if node.problem == "down" else "unreachable", "")
    if (role := view.role(node)) in WITHOUT_ROLE:
        return Condition("none", role, "")
    return Condition(role, UP, "leader" if node is view.leader else "" if role in ("follower", "learner") else "wrong")


def topology(view: View) -> Topology | None:
    """Returns the picture of the default group, or None if there are no nodes or too many."""
    count = len(view.nodes)
    if not 0 < count <= NODES_MAX:
        return None
    faults = {(each.source, each.destination): each for each in (view.proxy_report.links if view.proxy_report else ())}
    turn = 0 if count % 2 else -0.5  # A node at the very bottom would leave no room for the labels of its neighbours.
    vertices = [_vertex(view, node, tau * (index + turn) / count, faults) for index, node in enumerate(view.nodes)]
    edges = [edge for one, other in combinations(zip(view.nodes, vertices), 2) for edge in _edges(view, one, other, faults)]
    edges.sort(key=lambda edge: edge.state not in (WORKING, UNKNOWN))  # Faults are drawn on top.
    top = min(min(each.y - NODE_RADIUS, each.labels[0].y - LINE_HEIGHT) for each in vertices) - MARGIN
    bottom = max(max(each.y + NODE_RADIUS, each.labels[-1].y) for each in vertices) + MARGIN
    unusual = [edge.description for edge in edges if edge.state != WORKING]
    rest = [f"All {'other ' if unusual else ''}links work"] if len(unusual) < len(edges) else []
    return Topology(
        f"{-WIDTH // 2} {top:.0f} {WIDTH} {bottom - top:.0f}",
        vertices,
        edges,
        {state: words for state, words in LEGEND.items() if any(edge.state == state for edge in edges)},
        " ".join(f"{sentence}." for sentence in [*(each.description for each in vertices), *unusual, *rest]),
    )


def _vertex(view: View, node: NodeView, angle: float, faults: Mapping[tuple[str, str], LinkFault]) -> Vertex:
    role, state, kind = condition(view, node)
    faulty = [fault.kind for fault in (node.faults.active if node.faults else ()) if fault.kind != LINK]
    if faults.keys() & {(CLIENT, node.name), (node.name, CLIENT)}:
        faulty.append(CLIENT)
    lines = [(role, f"role {kind}"), (f"term {node.group.term:,}", "")] if state == UP and node.group else [(state, "role wrong")]
    lines += [(f"{each} fault", "fault") for each in faulty]
    description = f"{node.name}: {', '.join(text for text, _ in lines)}"
    inside = node.name
    if any(len(each.name) > INSIDE_CHARACTERS_MAX for each in view.nodes):
        # The names in a cluster usually differ at their ends.
        inside = ""
        lines.insert(0, (node.name if len(node.name) <= LABEL_CHARACTERS_MAX else f"…{node.name[1 - LABEL_CHARACTERS_MAX :]}", "name"))
    count, across, up = len(view.nodes), sin(angle), cos(angle)
    x = round(RING_RADIUS * across, 1) if count > 1 else 0
    y = round(-max(RING_RADIUS, count * HEIGHT_PER_NODE) * up, 1)
    # A label extends away from the middle of the picture, where the links are.
    first_y = y + 4 - LINE_HEIGHT * (len(lines) - 1) * (1 + up) / 2
    labels = [Label(text, style, round(first_y + index * LINE_HEIGHT, 1)) for index, (text, style) in enumerate(lines)]
    label_x, anchor = (x - LABEL_OFFSET, "end") if x < 0 else (x + LABEL_OFFSET, "start")
    shape = "silent" if node.reported is None else "wrong" if state != UP else "learner" if role == "learner" else kind
    return Vertex(node.name, inside, f"{shape}{' faulty' if faulty else ''}", description, x, y, round(label_x, 1), anchor, labels)


def _edges(
    view: View, one: tuple[NodeView, Vertex], other: tuple[NodeView, Vertex], faults: Mapping[tuple[str, str], LinkFault]
) -> Iterator[Edge]:
    """Yields one edge for a link, or one for each direction if the proxy treats them differently."""
    (first, start), (second, end) = one, other
    if first.has_lost(second.name) or second.has_lost(first.name):
        observed = BROKEN
    else:
        is_reported = any(
            peer.name in (first.name, second.name) for node in (first, second) if node.reported for peer in node.reported.peers
        )
        observed = WORKING if is_reported and first.reported and second.reported else UNKNOWN
    there, back = faults.get((first.name, second.name)), faults.get((second.name, first.name))
    is_of_leader = view.leader is first or view.leader is second

    def edge(start: Vertex, end: Vertex, fault: LinkFault | None, state: str, *, is_directed: bool) -> Edge:
        subject = f"From {start.name} to {end.name}" if is_directed else f"Between {start.name} and {end.name}"
        words = fault.text if fault else state
        if observed == BROKEN and fault and state != CUT:
            words += ", and the nodes report that the link is broken"
        path, sign = _paths(start, end, is_directed=is_directed, is_cut=state == CUT)
        return Edge(f"{start.name}{'>' if is_directed else '-'}{end.name}", state, f"{subject}: {words}", path, sign, is_of_leader)

    if (there and there.text) == (back and back.text):
        yield edge(start, end, there, there.state if there else observed, is_directed=False)
        return
    # A node calls a link broken if either direction fails, so a one-way cut explains that report.
    is_explained = any(fault and fault.state == CUT for fault in (there, back))
    unaffected = WORKING if is_explained and first.reported and second.reported else observed
    yield edge(start, end, there, there.state if there else unaffected, is_directed=True)
    yield edge(end, start, back, back.state if back else unaffected, is_directed=True)


def _paths(start: Vertex, end: Vertex, *, is_directed: bool, is_cut: bool) -> tuple[str, str]:
    """Returns the SVG paths of a line, and of its arrowhead and its cross."""
    length = hypot(end.x - start.x, end.y - start.y)
    along_x, along_y = (end.x - start.x) / length, (end.y - start.y) / length

    def point(distance: float, aside: float = 0) -> str:
        aside += LANE_OFFSET if is_directed else 0
        return f"{start.x + along_x * distance - along_y * aside:.1f} {start.y + along_y * distance + along_x * aside:.1f}"

    near, far = NODE_RADIUS + 3, length - NODE_RADIUS - 3
    arrowhead = f"M{point(far - 7, -4)}L{point(far)}L{point(far - 7, 4)}" if is_directed else ""
    middle = length / 2
    cross = f"M{point(middle - 4, -4)}L{point(middle + 4, 4)}M{point(middle - 4, 4)}L{point(middle + 4, -4)}" if is_cut else ""
    return f"M{point(near)}L{point(far)}", arrowhead + cross
