"""The rules of access control, each removed by replacing one function."""

from quorate.cluster.kv import keyvalue_rpc, permissions
from quorate.cluster.kv.operations import Transaction
from quorate.cluster.kv_api import codes
from quorate.cluster.node.access_service import AccessService
from quorate.cluster.node.rpc import log_permissions
from quorate.cluster.node.security import NodeSecurity
from quorate.cluster.node.services import Service
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access import control, secrets
from quorate.cluster.security.access.control import AccessControl, ConnectedCaller, Principal
from quorate.cluster.security.access.grants import PermissionSet
from quorate.cluster.security.tls.names import Certificate
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import Unavailable
from tests.deterministic.cluster.safeguards.random_requests import KEY_GROUPS, VALUE
from tests.support.cluster.safeguards.campaign import Ablation

SERVED = "served without permission: "

_allow, _of_operation, _of_writing = PermissionSet.allow, permissions._operation_permissions, permissions._write_permissions
_on_hosted, _catch_up, _login, _update = NodeSecurity.on_hosted, NodeSecurity._catch_up, NodeSecurity._login, Principal.update


def check_while_applying(security, replica):
    """Each replica checks a write again, against the permissions that its node has applied by then."""
    _on_hosted(security, replica)
    apply = replica.machine.apply

    def checked(entry):
        access = security._node.groups.get(ACCESS_GROUP)
        for _, name, _, key in VALUE.findall(entry.data) if access else ():
            user = access.machine.users.get(name.decode())
            if user is None or not PermissionSet(access.machine.grants_of(user), b"").allow_writing(replica.group, key):
                return codes.refusal(codes.BAD_REQUEST, "no right")
        return apply(entry)

    if replica.group in KEY_GROUPS:
        replica.applier.machine._apply = checked


def open_range_as_one_key(rights, need):
    return _allow(rights, need._replace(end=need.start + b"\0") if need.start and not need.end else need)


def without_otherwise(replica, operation):
    if isinstance(operation, Transaction):
        operation = Transaction(operation.is_extended, operation.conditions, operation.then, [])
    return _of_operation(replica, operation)


def without_comparisons(replica, operation):
    if isinstance(operation, Transaction):
        operation = Transaction(operation.is_extended, [], operation.then, operation.otherwise)
    return _of_operation(replica, operation)


def without_previous(group, bounds, flags):
    return _of_writing(group, bounds, 0)


def any_key_of_the_group(service, replica, command):
    return Permission(Verb.READ, replica.group, None), Permission(Verb.WRITE, replica.group, None)


def whatever_its_keys(lease, verb, group):
    return [Permission(verb, group, None)]


def never_a_loss(principal, user, grants):
    _update(principal, user, grants)
    return True


def any_former_secret(access, login):
    return login.user in access._caught_up().users


async def confirm_at_once(security):
    if not security.access.knows_users:
        await _catch_up(security)


async def trust_the_disk(security):
    security.access.follow(security._node.replica(ACCESS_GROUP).machine)


def only_with_a_leader(security, *request):
    if security._node.replica(ACCESS_GROUP).core.leader is None:
        raise Unavailable("no quorum")
    _login(security, *request)


ABLATIONS = {
    "ChecksWhileApplying": Ablation(
        "Permissions are checked when a request arrives, never when it is applied",
        [NodeSecurity],
        "on_hosted",
        check_while_applying,
        0,
        "replicas differ",
    ),
    "OpenRangeAsOneKey": Ablation(
        "Open-ended ranges and watches are checked in full", [PermissionSet], "allow", open_range_as_one_key, 2, SERVED + "(range|watch)"
    ),
    "PlainPutUnchecked": Ablation(
        "The fast path for puts checks the key", [PermissionSet], "allow_writing", lambda *_: True, 1, SERVED + "put by"
    ),
    "OneBranchOnly": Ablation(
        "Both branches of a transaction are checked", [permissions], "_operation_permissions", without_otherwise, 2, SERVED + "txn"
    ),
    "ComparesUnchecked": Ablation(
        "Comparisons require `read`", [permissions], "_operation_permissions", without_comparisons, 2, SERVED + "txn"
    ),
    "PreviousUnchecked": Ablation(
        "Swaps and requests for the previous value require `read`",
        [permissions],
        "_write_permissions",
        without_previous,
        1,
        SERVED + r"(swap|\w+ with previous)",
    ),
    "OpaqueWithAnyKey": Ablation(
        "Commands that the node cannot inspect require access to the whole group",
        [Service],
        "needs_to_propose",
        any_key_of_the_group,
        2,
        SERVED + "opaque command",
    ),
    "RenewsAnyLease": Ablation(
        "Only the owner can renew a lease", [keyvalue_rpc], "permissions_to_use_lease", lambda *_: (), 0, SERVED + "keep_alive"
    ),
    "TiesToAnyLease": Ablation(
        "Only the owner can attach keys to a lease", [permissions], "permissions_to_use_lease", lambda *_: (), 0, SERVED + "tie"
    ),
    "RevokesAnyLease": Ablation(
        "Revoking another user's lease requires `write` on its keys",
        [permissions],
        "_lease_key_permissions",
        whatever_its_keys,
        1,
        SERVED + "revoke",
    ),
    "UsesAnySession": Ablation(
        "Only the owner can use a session", [log_permissions], "_owner_permission", lambda owner: Permission(None), 2, SERVED + "touch"
    ),
    "ConnectionStaysOpen": Ablation("Revoking permissions closes connections", [ConnectedCaller], "end", lambda *_: None, 0, SERVED),
    "WatchOutlivesRight": Ablation("Revoking a permission cancels watches", [Principal], "update", never_a_loss, 1, SERVED + "event"),
    "RetiredTokenStays": Ablation("Retiring a token closes its connections", [AccessControl], "_has_secret", any_former_secret, 13, SERVED),
    "ConfirmsAtOnce": Ablation("A node confirms a change only after applying it", [NodeSecurity], "_catch_up", confirm_at_once, 13, SERVED),
    "TrustsItsDisk": Ablation(
        "A restarted node refuses logins until it has caught up", [NodeSecurity], "_load_users", trust_the_disk, 0, SERVED + "login"
    ),
    "RightsNeedQuorum": Ablation(
        "Without a quorum, the last known permissions apply", [NodeSecurity], "_login", only_with_a_leader, 0, "permissions lost"
    ),
    "UsersReadAsKeys": Ablation(
        "Only administrators can read `_access`", [AccessService], "needs_to_query", Service.needs_to_query, 2, SERVED + "user list"
    ),
    "UsersWrittenAsKeys": Ablation(
        "Only administrators can write `_access`", [AccessService], "needs_to_propose", Service.needs_to_propose, 2, SERVED + "role allow"
    ),
    "TokenInTheLog": Ablation("Only token digests are stored", [secrets, control], "token_digest", str.encode, 0, "secret stored"),
    "HelloByAnybody": Ablation(
        "The peer handshake requires a node certificate", [NodeTls], "check_peer", lambda *_: None, 1, "impostor accepted: .* (eve|shop)"
    ),
    "HelloByAnyNode": Ablation(
        "The certificate must name the connecting node",
        [Certificate],
        "names_node",
        lambda shown, *_: bool(shown.nodes),
        0,
        "impostor accepted: .* n9",
    ),
}
