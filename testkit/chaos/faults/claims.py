"""Records the active faults that remove a node or damage its data, which the nodes' statuses might not show yet.

A claim is an empty file in the node's folder that is named `ID.VERB.fault`. Faults from different processes therefore see each other.
"""

from pathlib import Path
from typing import NamedTuple

from quorate.cluster.local import LocalCluster
from quorate.cluster.local.directory import CLAIM_SUFFIX, Directory
from quorate.cluster.targets import Capability, ComposeCluster, Target
from quorate.errors import Unavailable
from quorate.testkit.chaos.faults.injection import Injection


class Claim(NamedTuple):
    verb: str
    node: str
    id: str


def _directory(cluster: Target) -> Directory:
    if isinstance(cluster, ComposeCluster):
        return Directory(cluster.claims_path)
    assert isinstance(cluster, LocalCluster), cluster
    return cluster.directory


def _files(cluster: Target, id: str = "*") -> list[Path]:
    return _directory(cluster).fault_paths(id, CLAIM_SUFFIX) if cluster.has(Capability.MEMBERS) else []


def active(cluster: Target) -> list[Claim]:
    return [Claim(path.name.split(".")[-2], path.parent.name, path.name.rsplit(".", 2)[0]) for path in _files(cluster)]


def add(cluster: Target, injection: Injection) -> list[Claim]:
    """Claims the nodes of a fault, and returns the earlier claims."""
    directory = _directory(cluster)
    if isinstance(cluster, ComposeCluster):
        directory.path.mkdir(parents=True, exist_ok=True)
    with directory.locked():
        earlier = active(cluster)
        for name in injection.nodes:
            folder = directory.node_path(name)
            folder.mkdir(exist_ok=True)  # A node that has never been started has no folder.
            (folder / f"{injection.id}.{injection.fault.verb}.{CLAIM_SUFFIX}").touch()
    return earlier


def require(cluster: Target, id: str) -> None:
    """Raises Unavailable if healing has released the claims of a fault that is still starting."""
    if not _files(cluster, id):
        raise Unavailable(f"the fault {id} was abandoned, because the cluster was healed while the fault was starting")


def release(cluster: Target, id: str = "*") -> None:
    """Releases the claims of one fault, or by default those of all faults."""
    for path in _files(cluster, id):
        path.unlink(missing_ok=True)
