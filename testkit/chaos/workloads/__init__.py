"""The workloads of chaos runs: the built-in ones, and those that installed services add with `Service.workloads`."""

from quorate.errors import BadRequest
lazy from quorate.cluster.etcd.service import MISSING_EXTRA, has_extra
lazy from quorate.cluster.node.services import installed_services
lazy from quorate.testkit.chaos.workloads import load, primitives, workload
lazy from quorate.testkit.chaos.workloads.etcd import EtcdWorkload
lazy from quorate.testkit.chaos.workloads.transactions import bank, lists, modes
lazy from quorate.testkit.chaos.workloads.workload import Workload

KEYS = "keys"
"""The name of the default workload."""
ETCD = "etcd"
"""The name of the workload that needs the `etcd` extra, and is therefore imported only when it is requested."""


def available() -> dict[str, type]:
    """Returns the workload classes by name, except that of `ETCD`."""
    found: dict[str, type] = {
        KEYS: load.KeysWorkload,
        "locks": primitives.LocksWorkload,
        "semaphores": primitives.SemaphoresWorkload,
        "queues": primitives.QueuesWorkload,
        "transactions": bank.BankWorkload,
        "transactions-3pc": modes.ThreePhaseWorkload,
        "transactions-tcc": modes.TccWorkload,
        "transactions-lists": lists.ListsWorkload,
    }
    for service in installed_services().values():
        found |= service.workloads()
    return found


def named(name: str) -> type[Workload]:
    """Returns the workload class with the given name. For an unknown name, raises BadRequest with a list of the available workloads."""
    if name == ETCD:
        if not has_extra():
            raise BadRequest(MISSING_EXTRA)
        return EtcdWorkload
    found = available()
    if name not in found:
        raise BadRequest(f"unknown workload {name!r}; the available workloads are {', '.join(sorted([*found, ETCD]))}")
    if not issubclass(found[name], workload.Workload):
        raise BadRequest(f"workload {name!r} must be a subclass of quorate.testkit.chaos.Workload")
    return found[name]
