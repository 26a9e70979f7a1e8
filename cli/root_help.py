"""The help of `quorate` itself, which lists the subcommands without importing them.

It is plain text, because importing Rich and rendering Markdown would take longer than everything else. A test checks that `SUMMARIES`
agrees with the subcommands' own help.
"""

import inspect
from collections import defaultdict
from typing import Any

import typer
from typer.core import TyperGroup

from quorate.cli import output

SUMMARIES = {
    "Local cluster": {
        "up": "Start a cluster on this machine and show its live status.",
        "down": "Stop the local cluster and keep its data.",
        "start": "Start nodes of a local or Compose cluster that are down, or whose process is alive but no longer working.",
        "kill": "Crash, stop or pause nodes of a local or Compose cluster.",
        "status": "Show every node, the leader, and whether the cluster can serve requests.",
        "logs": "Show the logs of the nodes of a local or Compose cluster, oldest first.",
        "chaos": "Inject faults into a cluster, and check the responses that its clients received.",
    },
    "Nodes": {
        "node": "Run one node in this process.",
        "proxy": "Run a proxy between nodes that can delay, drop, duplicate, reorder, corrupt or block their messages.",
    },
    "Keys": {
        "put": "Set a key and print the revision of the write.",
        "get": "Print the value of a key.",
        "del": "Delete a key, or all keys with a prefix.",
        "cas": "Set a key only if it is in the expected state (compare-and-swap).",
        "compact": "Discard the history before a revision.",
        "range": "List keys and values in order, all at the same revision.",
        "txn": "Read and write several keys in one atomic transaction.",
        "watch": "Print every change to a key, a prefix, or all keys.",
        "import": "Copy the keys of a running etcd, as they are at one revision, into the cluster.",
        "lease": "Manage leases. The keys attached to a lease are deleted unless the lease is kept alive.",
    },
    "Cluster": {
        "snapshot": "Make a node take a snapshot now.",
        "restore": "Restore a backup into this node's empty data directory, making the node a member of a new cluster.",
        "recover": "Rescue the data of stopped nodes whose directories are damaged, set aside, or copied at different moments.",
        "bench": "Run a load test against the cluster, and print the throughput and latencies.",
        "member": "Show and change the members of the cluster.",
        "leader": "Show the leader, or transfer leadership.",
        "replicas": "Check that all replicas have the same state, and rebuild one that does not.",
        "upgrade": "Upgrade a cluster while it keeps serving requests.",
        "backup": "Create, merge and verify backups.",
    },
    "Testing": {
        "sim": "Search for bugs in a consensus engine by simulating it under random faults and checking all invariants.",
        "playground": "Watch elections, log repair and commit protocols step by step, and break them.",
        "compare": "Run the engines under the same load and faults, and show which common claims about them the results confirm or "
        "refute. The evidence and the tables of results follow.",
        "verify": "Check a recorded history for linearizability, serializability or completeness.",
    },
    "Locks": {
        "lock": "Run a command while holding a distributed lock. Waiters acquire the lock in order of arrival.",
        "elect": "Run a command while this process is the elected leader. Only one candidate is the leader at a time.",
        "locks": "List the holders and waiters of all locks, semaphores and elections, and any deadlocks among them.",
        "runs": "Show the last run of each job that uses `quorate lock --once-per` or `OncePerPeriod`.",
    },
    "Discovery and limits": {
        "dns": "Serve the registered instances over DNS, until Ctrl-C is pressed.",
        "gossip": "Show the members of a gossip cluster until Ctrl-C is pressed. If the output is piped, print the list once and exit.",
        "limit": "Run a command as soon as a rate limit allows it. All callers that use the same NAME on the cluster share the limit.",
        "ring": "Print the node that owns a key on a hash ring. The result matches that of `HashRing` with the same nodes.",
        "service": "Register and list service instances. An instance is registered while its process runs.",
    },
    "Transactions": {
        "worker": "Execute an application's durable sagas, relay its outboxes, and finish the transactions of its dead processes.",
        "transactions": "Run distributed transactions, and show and manage the unfinished ones.",
        "sagas": "Show and manage the runs of durable sagas.",
    },
    "Security": {
        "certificates": "Create TLS certificates and show when they expire.",
        "user": "Add and remove users, and manage their roles, tokens, passwords and limits.",
        "role": "Manage roles and their permissions.",
        "access": "Check permissions and list refused requests.",
    },
    "Queues": {
        "queue": "Inspect a work queue, and list, requeue or discard its dead letters.",
    },
}
"""The first paragraph of each built-in subcommand's help, by panel."""


def print_help(root: TyperGroup, context: typer.Context) -> None:
    """Prints the root's options and the subcommands. These are the built-in ones, unless `root` has loaded its subcommands."""
    panels: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for option in root.get_params(context):
        if (row := option.get_help_record(context)) is not None:
            panels[_panel_of(option) or "Options"][row[0]] = row[1]
    for name, command in root.commands.items():
        if not command.hidden:
            paragraph = inspect.cleandoc(command.short_help or command.help or "").partition("\n\n")[0]
            panels[_panel_of(command) or "Commands"][name] = " ".join(paragraph.split())
    if not root.commands:
        panels.update(SUMMARIES)

    formatter = context.make_formatter()
    root.format_usage(context, formatter)
    root.format_help_text(context, formatter)
    for title, rows in panels.items():
        with formatter.section(title):
            formatter.write_dl(list(rows.items()))
    root.format_epilog(context, formatter)
    output.line(formatter.getvalue().rstrip())


def _panel_of(declared: Any) -> str:
    panel = getattr(declared, "rich_help_panel", None)
    return panel if isinstance(panel, str) else ""
