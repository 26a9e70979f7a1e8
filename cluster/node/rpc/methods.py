"""The table of all methods that clients may call at a node."""

from collections.abc import Mapping

from quorate.cluster.node.rpc.backup import BackupService
from quorate.cluster.node.rpc.client import ClientService
from quorate.cluster.node.wiring import WiredNode
from quorate.cluster.wire.rpc import Method
from quorate.errors import BadRequest


def method_table(node: WiredNode, faults: Mapping[str, Method]) -> Mapping[str, Method]:
    """Collects the methods of the node's parts and services. Raises BadRequest for a name in use or a method without `needs`."""
    backups = BackupService(node, lambda group: node.config.of_group(group).machine, node.opened.directory.record_backup)
    methods = ClientService(node).methods() | backups.methods()
    methods |= node.security.methods() | node.opened.upgrade.methods() | node.activity.methods()
    methods |= faults
    for service in node.services:
        own = service.methods()
        if taken := methods.keys() & own.keys():
            raise BadRequest(f"service {service.name!r}: there is a method {min(taken)!r} already; begin its name with that of the service")
        methods |= own
    if unguarded := [name for name, method in methods.items() if method.needs is None]:
        raise BadRequest(f"the method {unguarded[0]!r} does not say who may call it: give its Method `needs` (docs/services.md)")
    return methods
