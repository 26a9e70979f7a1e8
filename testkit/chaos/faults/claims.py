"""Records the active faults that remove a node or damage its data, which the nodes' statuses might not show yet.

A claim is an empty file in the node's folder that is named `ID.VERB.fault`. Faults from different processes therefore see each other.
"""

from pathlib import Path
from typing import NamedTuple

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.directory import CLAIM_SUFFIX
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults.injection import Injection


class Claim(NamedTuple):
    verb: str
    node: str


def _files(cluster: LocalCluster, id: str = "*") -> list[Path]:
    return cluster.directory.fault_paths(id, CLAIM_SUFFIX)


def active(cluster: LocalCluster) -> list[Claim]:
    return [Claim(path.name.split(".")[-2], path.parent.name) for path in _files(cluster)]


def add(cluster: LocalCluster, injection: Injection) -> list[Claim]:
    """Claims the nodes of a fault, and returns the earlier claims."""
    with cluster.directory.changing():
        earlier = active(cluster)
        for name in injection.nodes:
            folder = cluster.directory.node_path(name)
            folder.mkdir(exist_ok=True)  # A node that has never been started has no folder.
            (folder / f"{injection.id}.{injection.fault.verb}.{CLAIM_SUFFIX}").touch()
    return earlier


def is_held(cluster: LocalCluster, id: str) -> bool:
    return bool(_files(cluster, id))


def require(cluster: LocalCluster, id: str) -> None:
    """Raises Unavailable if healing has released the claims of a fault that is still starting."""
    if not is_held(cluster, id):
        raise Unavailable(f"the fault {id} was abandoned, because the cluster was healed while the fault was starting")


def release(cluster: LocalCluster, id: str = "*") -> None:
    """Releases the claims of one fault, or by default those of all faults."""
    for path in _files(cluster, id):
        path.unlink(missing_ok=True)
