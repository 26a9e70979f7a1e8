"""Builds a `View` of the cluster by querying all nodes for their status concurrently.

The functions block until each node has responded or timed out.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import cycle, islice
from statistics import mode

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.local.directory import PROCESS_SUFFIX, ClusterRecord, Directory, process_state
from quorate.cluster.overview.view import NodeView, View
from quorate.cluster.targets.records import Process
from quorate.errors import BadRequest, Forbidden, QuorateError
lazy from quorate.cluster.client.faults import FAULTS_METHOD, NODE, PROXY_TIMEOUT_S, ActiveFault, NodeFaultReport
lazy from quorate.cluster.client.probe import call
lazy from quorate.cluster.client.status import MemberStatus, decode, decode_status
lazy from quorate.cluster.security.tls.credentials import Credentials
lazy from quorate.cluster.targets import Target

STATUS_TIMEOUT_S = 1.0
"""The timeout of the status request to each node. All nodes are queried concurrently."""
SETTLED_WITHIN_S, SETTLING_POLL_S = 2.0, 0.02
ENDPOINTS_MAX = 64
RELAY_ATTEMPT_COUNT = 3
"""The number of concurrent attempts to query a member through other nodes. Behind a load balancer, they reach different nodes."""
WRONG_NODE = "address leads to another node"
WRONG_CLUSTER = "address leads to another cluster"


def view_endpoints(endpoints: Sequence[str], credentials: Credentials | None = None) -> View:
    """Returns a `View` built by querying the nodes at `endpoints`, and then any other members that those nodes report.

    Nodes are identified by name. From here, the address that a member advertises may lead nowhere, or to a different node. The view shows
    the cluster that most of the endpoints belong to.
    """
    queried: dict[str, NodeView] = {}
    nodes: dict[str, NodeView] = {}
    members: dict[str, MemberStatus] = {}
    waiting = list(dict.fromkeys(endpoints))
    cluster_id = ""
    while waiting and len(queried) < ENDPOINTS_MAX:
        with ThreadPoolExecutor(max_workers=len(waiting)) as pool:
            views = list(pool.map(partial(_query_node, credentials), waiting))
        cluster_id = cluster_id or mode([view.reported.cluster_id for view in views if view.reported and view.reported.cluster_id] or [""])
        for view in views:
            if view.reported and view.reported.cluster_id not in ("", cluster_id):
                queried[view.client] = NodeView("?", view.client, None, WRONG_CLUSTER)
                continue
            queried[view.client] = view
            if view.reported:
                nodes.setdefault(view.name, view)
        members = {member.name: member for view in nodes.values() if view.group for member in view.group.members}
        waiting = sorted({member.client_address for name, member in members.items() if name not in nodes} - {"", *queried})
    failed = {address: queried[address] for address in endpoints if queried[address].reported is None}
    unmatched_count = 0
    for name in sorted(members.keys() - nodes.keys()):
        advertised = members[name].client_address
        own = [failed.pop(address) for address in list(failed) if _members_at(address, members.values()) == [name]]
        unmatched_count += not own
        view = own[0] if own else queried.get(advertised, NodeView(name, advertised, None, "no answer"))
        nodes[name] = NodeView(name, view.client, None, view.problem or WRONG_NODE, refusal=view.refusal)
    strangers = [view for address, view in failed.items() if not _members_at(address, members.values())]
    if len(strangers) <= unmatched_count:
        strangers = []  # The missing members account for these endpoints, and have their rows already.
    missing = [name for name, view in nodes.items() if view.reported is None and view.refusal is None]
    return View(sorted([*strangers, *_with_relayed([*nodes.values()], missing, credentials)], key=lambda view: view.name), is_local=False)


def _with_relayed(views: list[NodeView], missing: Sequence[str], credentials: Credentials | None) -> list[NodeView]:
    """Queries the `missing` members through the nodes that have responded, preferably those with a working link to them."""
    relays = [view for view in views if view.reported]
    attempts: list[tuple[str, str]] = []
    for name in missing:
        linked = [each for each in relays if not each.has_lost(name)]
        attempts += [(relay.client, name) for relay in islice(cycle(linked or relays), RELAY_ATTEMPT_COUNT)]
    with ThreadPoolExecutor(max_workers=max(1, len(attempts))) as pool:
        found = {each.name: each for each in pool.map(lambda attempt: _query_node(credentials, *attempt), attempts) if each.reported}
    return [replace(found[view.name], client=view.client, is_relayed=True) if view.name in found else view for view in views]


def _members_at(address: str, members: Collection[MemberStatus]) -> list[str]:
    """Returns the members that advertise an address, or else the only member that is on the address's host."""
    host = address.rpartition(":")[0]
    on_host = [member.name for member in members if host in (member.name, member.peer_address.rpartition(":")[0])]
    return [member.name for member in members if member.client_address == address] or (on_host if len(on_host) == 1 < len(members) else [])


def _query_node(credentials: Credentials | None, address: str, relayed_to: str = "") -> NodeView:
    ask = partial(call, address, credentials=credentials, relayed_to=relayed_to)
    try:
        reported = decode_status(ask("status", timeout_s=STATUS_TIMEOUT_S))
    except (Forbidden, BadRequest) as error:
        return NodeView("?", address, None, "refuses this user", refusal=error)
    except QuorateError as error:
        return NodeView("?", address, None, summarize_error(error.message, address))
    view = NodeView(reported.node, address, reported)
    if reported.reports_faults:
        with suppress(QuorateError):  # `View.faults` names a node whose report is missing.
            response = ask(FAULTS_METHOD, timeout_s=STATUS_TIMEOUT_S + PROXY_TIMEOUT_S)
            view.faults = decode(NodeFaultReport, response)
    return view


def summarize_error(message: str, address: str) -> str:
    """Shortens the error of a request to `address`, so that it fits in a table."""
    for words, short in (
        ("refused the connection", "down"),
        ("cannot resolve the host name", "unknown host"),
        ("did not respond", "no answer"),
        ("reset by peer", "closes the connection"),
        ("closed the connection without", "closes the connection"),
    ):
        if words in message:
            return short
    return message.replace(address, "").strip(": ")


def view_local(record: ClusterRecord, credentials: Credentials | None = None) -> View:
    """Queries the nodes of a local cluster and inspects their processes. A node that was removed from the cluster is included until its
    process exits.
    """
    nodes = {name: node for name, node in record.nodes.items() if node.running or not node.removed}
    addresses = {name: node.client for name, node in nodes.items()}
    views = _view_processes(addresses, lambda name: process_state(nodes[name]), credentials or record.credentials)
    view = View(views, is_local=True, is_proxy_down=record.is_proxy_down)
    for name, member in view.members.items():
        if name not in record.nodes:  # This member was started with `quorate node`.
            other = _query_node(credentials or record.credentials, member.client_address)
            views.append(other if other.name == name else NodeView(name, member.client_address, None, "no answer"))
    return view


def view_directory(directory: Directory, credentials: Credentials | None = None) -> View:
    """Like `view_local`, and adds the injected faults that the directory records."""
    view, faults = view_local(directory.read(), credentials), []
    halted = {node.name for node in view.nodes if node.problem in ("down", "paused")}
    for path in directory.fault_paths():
        (id, verb, suffix), name = path.name.rsplit(".", 2), path.parent.name
        if suffix != PROCESS_SUFFIX or name in halted:  # An operator may have started or resumed the node.
            faults.append(ActiveFault(NODE, id, f"{verb} {name}"))
    return replace(view, recorded_faults=tuple(faults))


def view_target(target: Target) -> View:
    """Queries the nodes of a target that can see their processes."""
    return View(_view_processes(target.addresses, target.process, target.credentials), is_local=True, is_proxy_down=target.is_proxy_down)


def _view_processes(addresses: Mapping[str, str], process: Callable[[str], Process], credentials: Credentials) -> list[NodeView]:
    with ThreadPoolExecutor(max_workers=max(1, len(addresses))) as pool:
        views = list(pool.map(partial(_query_node, credentials), addresses.values()))
    for view, name in zip(views, addresses):
        view.name, state = name, process(name).state
        if view.reported is None:
            view.problem = state if state != "running" else "starting" if view.problem == "down" else view.problem
        elif view.reported.node != name:
            view.reported, view.problem = None, "port taken by another process"
    return _with_relayed(views, [view.name for view in views if view.problem == "no answer"], credentials)


def view_started(record: ClusterRecord) -> View:
    """Returns a `View` of a local cluster that has just become ready.

    It waits briefly for the followers to connect to each other and to receive the leader's first entries.
    """
    deadline = monotonic() + SETTLED_WITHIN_S
    while ((view := view_local(record)).behind or view.broken_links) and monotonic() < deadline:
        sleep_blocking(SETTLING_POLL_S)
    return view
