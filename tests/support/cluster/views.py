"""Builds the view of a cluster with faults, as the dashboard gets it from the nodes."""

from collections.abc import Collection, Mapping, Sequence

from quorate.cluster.client.faults import KINDS, ActiveFault, FaultPeriod, LinkFault, NodeFaultReport
from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeStatus, PeerStatus
from quorate.cluster.overview.view import NodeView, View


def view_of(
    names: Sequence[str] = ("n1", "n2", "n3"),
    *,
    roles: Mapping[str, str] = {},
    silent: Mapping[str, str] = {},
    broken: Collection[set[str]] = (),
    links: Sequence[LinkFault] = (),
    devices: Mapping[str, Sequence[str]] = {},
    periods: Sequence[FaultPeriod] = (),
    report: NodeFaultReport | None = None,
    incarnation: int = 1,
) -> View:
    """The first node leads. `silent` has the problem of each node that does not respond, and `report` replaces every fault report."""
    roles = dict.fromkeys(names, "follower") | {names[0]: "leader"} | dict(roles)
    members = tuple(MemberStatus(name, voter=roles[name] != "learner") for name in names)

    def node(name: str) -> NodeView:
        if name in silent:
            return NodeView(name, f"{name}:7001", None, silent[name])
        peers = tuple(PeerStatus(peer, "no route" if peer in silent or {name, peer} in broken else "") for peer in names if peer != name)
        group = GroupStatus(role=roles[name], term=2, leader=names[0], members=members)
        status = NodeStatus(node=name, cluster="shop", groups={"default": group}, peers=peers, reports_faults=True, incarnation=incarnation)
        active = tuple(ActiveFault(kind, text=f"the {kind} of {name} is faulty") for kind in devices.get(name, ()))
        own = tuple(each for each in periods if each.kind == "link" or each.label.endswith(name))
        return NodeView(name, f"{name}:7001", status, faults=report or NodeFaultReport(active, KINDS, links=tuple(links), periods=own))

    return View([node(name) for name in names], is_local=False)
