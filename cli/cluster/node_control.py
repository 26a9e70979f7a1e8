"""`quorate start` and `quorate kill`: control individual nodes of a local or Compose cluster, to observe crashes and recovery."""

import signal
from dataclasses import replace
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import HintedError, UsageError, require_complete
from quorate.cli.global_options import ONE_GROUP, WHOLE_CLUSTER
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.clock import monotonic
from quorate.text import counted
from quorate.waits import waiting_for
lazy from quorate.cli.cluster.members import added_json, join
lazy from quorate.cluster.local import LocalCluster, NotReady
lazy from quorate.cluster.targets import Target
lazy from quorate.cluster.targets.target import OPERATOR_ACTION_MARKER
lazy from quorate.errors import QuorateError, Unavailable

SIGNALS = {name.name.removeprefix("SIG"): name for name in signal.Signals}
START_TIMEOUT_S = 30.0
STATUS_INTERVAL_S = 1.0
"""The interval between status checks while waiting for a node to become ready."""


@common_options(endpoints=False, timeout=START_TIMEOUT_S)
def start(
    invocation: Invocation,
    nodes: Annotated[
        list[str] | None,
        typer.Argument(metavar="NODE", help="The nodes to start. Default: all nodes that are down or unhealthy.", show_default=False),
    ] = None,
    new: Annotated[bool, typer.Option("--new", help="Start an additional node and add it to the cluster.")] = False,
    learner: Annotated[
        bool, typer.Option("--learner", help="With --new: add the node as a learner, which replicates all data but does not vote.")
    ] = False,
) -> None:
    """Start nodes of a local or Compose cluster that are down, or whose process is alive but no longer working.

    Examples:

    - `quorate start n2`
    - `quorate start --new`
    """
    if new and nodes:
        raise UsageError("--new chooses the node's name automatically; omit the node names")
    if learner and not new:
        raise UsageError("--learner requires --new; to make an existing member a voter, run `quorate member promote NODE`")
    if new:
        invocation.check_options("start --new", ONE_GROUP - {"--compose", "--endpoints"})
        _start_new(replace(invocation, data=str(invocation.directory())), invocation.local_cluster(), promote=not learner)
        return
    invocation.check_options("start", WHOLE_CLUSTER)
    cluster = invocation.target()
    proxy = ["the fault proxy"] if cluster.is_proxy_down else []
    started = cluster.ensure_running(*nodes or ())
    for node in started:
        with waiting_for(f"{node} to become ready"):
            _wait(cluster, node, invocation.timeout)
    if invocation.json:
        output.document({"started": started, "added": None})
    elif started or proxy:
        output.line(f"Started {', '.join([*proxy, *started])}.")
    else:
        output.line(
            "These nodes are already running."
            if nodes
            else f"The cluster is already running ({counted(sum(map(cluster.is_running, cluster.names)), 'node')})."
        )
    if invocation.compose and not nodes and (absent := invocation.compose_project().warning):
        require_complete([absent], "the members that have a container are running", has_acted=True)


def _wait(cluster: Target, node: str, timeout_s: float) -> None:
    """Waits until the node is ready. Raises NotReady early if the node reports that it is waiting for an operator's command."""
    deadline = monotonic() + timeout_s
    while True:
        try:
            cluster.wait_ready(node, timeout_s=min(STATUS_INTERVAL_S, max(0.0, deadline - monotonic())))
            return
        except NotReady as error:
            detail = _detail(cluster, node)
            if OPERATOR_ACTION_MARKER in detail:
                raise NotReady(f"{node} is running, but cannot participate in the cluster: {detail}") from None
            if not cluster.is_running(node):
                raise
            if monotonic() >= deadline:
                raise NotReady(f"{node} is not ready after {timeout_s:g} s: {error.message.partition(': ')[2]}") from None


def _detail(cluster: Target, node: str) -> str:
    try:
        return cluster.status(node).ready_detail
    except QuorateError:
        return ""


def _start_new(invocation: Invocation, cluster: LocalCluster, *, promote: bool) -> None:
    # Check the cluster before creating the node, so that nothing changes if the node cannot be added.
    invocation.resolve_endpoints()
    if cluster.leader() is None:
        raise Unavailable("cannot add a node while there is no leader; check `quorate status`")
    name = cluster.add_node()
    cluster.start(name)
    if not invocation.json:
        output.line(f"Started {name}; adding it to the cluster ...")
    node = cluster.record.nodes[name]
    try:
        added = join(invocation, name=name, client=node.client, promote=promote)
    except HintedError as hinted:
        later = f"{name} is running and waiting to be added: run `quorate member add {name} --client {node.client}`"
        raise HintedError(hinted.error, later) from None
    invocation.report(
        {"started": [name], "added": added_json(added)},
        f"{name} is a member and will vote as soon as it has caught up." if promote else f"{name} is now a learner.",
    )


@common_options(endpoints=False, timeout=None)
def kill(
    invocation: Invocation,
    nodes: Annotated[list[str], typer.Argument(metavar="NODE", help="The nodes to signal. `leader` selects the current leader.")],
    by: Annotated[
        str,
        typer.Option(
            "--signal",
            "-s",
            metavar="SIGNAL",
            help="The signal to send. KILL crashes the node, TERM stops it gracefully, STOP pauses it, and CONT resumes it.",
        ),
    ] = "KILL",
) -> None:
    """Crash, stop or pause nodes of a local or Compose cluster.

    Examples:

    - `quorate kill n2`
    - `quorate kill leader`
    - `quorate --compose kill leader`
    - `quorate kill n2 --signal STOP`
    """
    name = by.upper().removeprefix("SIG")
    if name not in SIGNALS:
        raise UsageError(f"--signal must be a signal name such as KILL, TERM, STOP or CONT, got {by!r}")
    cluster = invocation.target()
    chosen = list(dict.fromkeys(_resolve_node(cluster, node) for node in nodes))
    for node in chosen:
        if not cluster.is_running(node):
            raise UsageError(f"{node} is not running; start it with `quorate start {node}`")
    for node in chosen:
        message = _signal(cluster, node, name)
        if not invocation.json:
            output.line(invocation.addressed(message))
    if invocation.json:
        output.document({"signal": name, "nodes": chosen})


def _signal(cluster: Target, node: str, name: str) -> str:
    """Sends the signal, waits for it to take effect, and returns a message for the user."""
    match name:
        case "KILL":
            cluster.kill(node)
            return f"Killed {node}. Run `quorate start {node}` to restart it."
        case "TERM":
            cluster.stop(node)
            return f"Stopped {node}. Run `quorate start {node}` to restart it."
        case _:
            cluster.signal(node, SIGNALS[name])
            return f"Sent SIG{name} to {node}."


def _resolve_node(cluster: Target, node: str) -> str:
    if node not in cluster.names and node != "leader":
        raise UsageError(f"there is no node named {node!r}; specify `leader` or one of {', '.join(cluster.names)}")
    if node != "leader":
        return node
    found = cluster.leader()
    if found is None:
        raise UsageError("there is currently no leader; specify a node name, or check `quorate status`")
    return found


def add_to(app: typer.Typer) -> None:
    app.command("start", rich_help_panel="Local cluster")(start)
    app.command("kill", rich_help_panel="Local cluster")(kill)
