"""What the clients do during a chaos run: the built-in workloads, and those that installed services add with `Service.workloads`."""

from typing import TYPE_CHECKING

from quorate.errors import BadRequest

if TYPE_CHECKING:
    from quorate.testkit.chaos.workloads.workload import Workload

KEYS = "keys"
"""The workload that runs where no other is named."""


def named(name: str) -> "type[Workload]":
    """Returns the workload of this name, or raises BadRequest with the known names. The first call imports the workloads."""
    from quorate.cluster.node.services import installed
    from quorate.testkit.chaos.workloads import load, primitives, workload
    from quorate.testkit.chaos.workloads.transactions import bank, lists

    found: dict[str, type] = {
        KEYS: load.Workers,
        "locks": primitives.LocksWorkload,
        "semaphores": primitives.SemaphoresWorkload,
        "queues": primitives.QueuesWorkload,
        "transactions": bank.BankWorkload,
        "transactions-lists": lists.ListsWorkload,
    }
    for service in installed().values():
        found |= service.workloads()
    if name not in found:
        raise BadRequest(f"no workload {name!r}; known: {', '.join(sorted(found))}")
    if not issubclass(found[name], workload.Workload):
        raise BadRequest(f"workload {name!r} is no subclass of quorate.testkit.chaos.workloads.workload.Workload")
    return found[name]
