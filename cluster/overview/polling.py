"""Builds a `View` of the cluster by querying all nodes for their status concurrently.

The functions block until each node has responded or timed out.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.overview.view import NodeView, View
from quorate.errors import BadRequest, Forbidden, QuorateError

if TYPE_CHECKING:
    from quorate.cluster.local.directory import ClusterRecord
    from quorate.cluster.security.tls.credentials import Credentials

STATUS_TIMEOUT_S = 1.0
"""The timeout of the status request to each node. All nodes are queried concurrently."""
SETTLED_WITHIN_S, SETTLING_POLL_S = 2.0, 0.02
ENDPOINTS_MAX = 64


def view_endpoints(endpoints: Sequence[str], credentials: "Credentials | None" = None) -> View:
    """Returns a `View` built by querying the nodes at `endpoints`, and then any other members that those nodes report."""
    queried: dict[str, NodeView] = {}
    names: dict[str, str] = {}
    waiting = list(dict.fromkeys(endpoints))
    while waiting and len(queried) < ENDPOINTS_MAX:
        with ThreadPoolExecutor(max_workers=len(waiting)) as pool:
            for view in pool.map(partial(_query_node, credentials), waiting):
                queried[view.client] = view
        known = {view.reported.client_address for view in queried.values() if view.reported}
        members = [member for view in queried.values() if view.group for member in view.group.members]
        names.update({member.client_address: member.name for member in members})
        waiting = [address for address in names if address and address not in queried and address not in known]
    for view in queried.values():
        view.name = view.reported.node if view.reported else names.get(view.client, "?")
    # A node may appear under two addresses: the one at which it was queried, and the one that it advertises.
    by_name = {
        view.name if view.name != "?" else view.client: view
        for view in sorted(queried.values(), key=lambda view: view.reported is not None)
    }
    return View(sorted(by_name.values(), key=lambda view: view.name), is_local=False)


def _query_node(credentials: "Credentials | None", address: str) -> NodeView:
    from quorate.cluster.client.probe import status

    try:
        return NodeView("?", address, status(address, timeout_s=STATUS_TIMEOUT_S, credentials=credentials))
    except (Forbidden, BadRequest) as error:
        return NodeView("?", address, None, "refuses this user", refusal=error)
    except QuorateError as error:
        return NodeView("?", address, None, _summarize_error(error.message, address))


def _summarize_error(message: str, address: str) -> str:
    for words, short in (
        ("refused the connection", "down"),
        ("did not respond", "no answer"),
        ("closed the connection without", "closes the connection"),
    ):
        if words in message:
            return short
    return message.replace(address, "").strip(": ")


def view_local(record: "ClusterRecord", credentials: "Credentials | None" = None) -> View:
    """Queries the nodes of a local cluster and inspects their processes. A node that was removed from the cluster is included until its
    process exits.
    """
    nodes = {name: node for name, node in record.nodes.items() if node.running or not node.removed}
    with ThreadPoolExecutor(max_workers=max(1, len(nodes))) as pool:
        views = list(pool.map(partial(_query_node, credentials or record.credentials), [node.client for node in nodes.values()]))
    for view, (name, node) in zip(views, nodes.items()):
        view.name = name
        if view.reported is None:
            view.problem = "paused" if node.paused else ("starting" if view.problem == "down" else view.problem) if node.running else "down"
        elif view.reported.node != name:
            view.reported, view.problem = None, "port taken by another process"
    return View(views, is_local=True)


def view_started(record: "ClusterRecord") -> View:
    """Returns a `View` of a local cluster that has just become ready.

    It waits briefly for the leader's first entries to reach the followers, so that the followers are not shown as lagging.
    """
    deadline = monotonic() + SETTLED_WITHIN_S
    while (view := view_local(record)).behind and monotonic() < deadline:
        sleep_blocking(SETTLING_POLL_S)
    return view
