"""The core RPC methods of a node's client port. Parameter types are checked before a handler runs."""

from abc import abstractmethod
from collections.abc import Mapping

from quorate.cluster.config.address_checks import destination_problems
from quorate.cluster.config.settings import UNSAFE, NodeConfig, checked_name
from quorate.cluster.node.engines import ENVELOPED_BYTES_MAX
from quorate.cluster.node.rpc.batches import BatchService
from quorate.cluster.node.rpc.log_permissions import LogPermissions
from quorate.cluster.node.rpc.status_polls import StatusPolls
from quorate.cluster.node.services import HostingNode
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replica.request_handling import CHANGE_RETRY_S
from quorate.cluster.replica.state_hash import hash_in_steps
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.paced import WAITING_BYTES
from quorate.cluster.wire.permissions import ANY_USER, ANYBODY, OPERATOR, audited
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import BadRequest, ChangeRefused, TooLarge
from quorate.protocols.core import NUMBER_MAX, AddLearner, ForcePrimary, Member, MembershipChange, MoveMember, PromoteLearner, RemoveMember
from quorate.protocols.shared.sessions import TOUCH

CONSISTENCIES = tuple(Consistency)
STORAGE_LENGTH_MAX = 128
"""The maximum length of a storage id. An ordinary id has 32 characters."""


class ServingNode(HostingNode):
    """A node that also reports its identity and status to clients."""

    config: NodeConfig

    @abstractmethod
    def identity(self) -> Mapping[str, object]: ...

    @abstractmethod
    def status(self) -> Mapping[str, object]: ...

    @abstractmethod
    def status_of(self, group: str) -> Mapping[str, object]: ...


class ClientService:
    """Serves replicated commands, reads, membership changes and status over msgpack-RPC."""

    def __init__(self, node: ServingNode, network: PeerNetwork | None = None) -> None:
        self._node = node
        self._network = network
        self._log_permissions = LogPermissions(node, node.service_of)

    def methods(self) -> dict[str, Method]:
        log = self._log_permissions
        return {
            "ping": Method(lambda connection, id: connection.reply(id, "pong"), (), ANYBODY),
            "identity": Method(lambda connection, id: connection.reply(id, self._node.identity()), (), ANY_USER),
            "status": Method(lambda connection, id: connection.reply(id, self._node.status()), (), OPERATOR),
            "status_of": Method(StatusPolls(self._node, self._node.status_of).serve, (str,), ANY_USER),
            "propose": Method(self._propose, (str, bytes), log.to_propose, log.claim, log.written_key),
            **BatchService(self._node, log).methods(),
            "query": Method(self._query, (str, int, bytes), log.to_query),
            "reconfigure": Method(self._reconfigure, (str, list), lambda group, change: audited(f"members of group {group}: {change}")),
            "transfer": Method(
                self._transfer, (str, str), lambda group, to: audited(f"transfer leadership of group {group} to {to or 'another node'}")
            ),
            "snapshot": Method(self._snapshot, (str,), OPERATOR),
            "digest": Method(self._digest, (str,), OPERATOR),
        }

    def _propose(self, connection: ServerConnection, id: int, group: str, command: bytes) -> None:
        if len(command) > ENVELOPED_BYTES_MAX:
            raise TooLarge(f"a command must be at most {ENVELOPED_BYTES_MAX} bytes, got {len(command)}")
        if command and command[0] == TOUCH and self._node.replica(group)._refresh_session(connection, id, command):
            return
        responder = connection if connection.caller is None else self._log_permissions.redacting(group, connection, connection.caller)
        self._node.replica(group).propose_for(responder, id, command, connection)

    def _query(self, connection: ServerConnection, id: int, group: str, consistency: int, query: bytes) -> None:
        if not 0 <= consistency < len(CONSISTENCIES):
            known = ", ".join(f"{level.value} {level.name.lower()}" for level in CONSISTENCIES)
            raise BadRequest(f"unknown consistency level {consistency}; the valid levels are {known}")
        if len(query) > WAITING_BYTES:
            connection.hold(id, len(query))
        asked = query if connection.caller is None else self._log_permissions.restricted(group, query, connection.caller)
        self._node.replica(group).read_for(connection, id, asked, CONSISTENCIES[consistency])

    def _reconfigure(self, connection: ServerConnection, id: int, group: str, change: list[object]) -> None:
        replica, decoded = self._node.replica(group), decode_change(change)
        if isinstance(decoded, RemoveMember | PromoteLearner) and replica.is_leader and self._node.config.engine not in UNSAFE:
            self._check_quorum(replica, decoded)
        replica.reconfigure_for(connection, id, decoded)

    def _check_quorum(self, replica: Replica, change: RemoveMember | PromoteLearner) -> None:
        """Refuses a change after which no majority of the voters would respond, or none could lead. The group could not undo it."""
        status, network, config = replica.core.status, self._network, self._node.config
        if network is None:
            return
        before = status.configuration.voters
        voters = before - {change.name} if isinstance(change, RemoveMember) else before | {change.name}
        # A new leader presumes that every peer is active, but knows a peer's match index only from a response.
        silent = {name for name, peer in status.progress.items() if not (peer.recently_active and peer.match and network.is_up(name))}
        silent &= voters - {replica.node}
        if silent and 2 * len(silent) >= len(voters):
            raise ChangeRefused(
                f"the change would leave group {replica.group} without a quorum, because there is no response from "
                f"{', '.join(sorted(silent))}; start or remove each unresponsive member first",
                retry_after=CHANGE_RETRY_S,
            )
        unelectable = {name for name, hello in network.hellos().items() if hello.priority == 0}
        if voters and voters - silent <= unelectable and config.for_group(replica.group).priority == config.priority:
            raise ChangeRefused(
                f"the change would leave group {replica.group} without a leader, because the responding voters "
                f"({', '.join(sorted(voters - silent))}) have priority 0; restart one of them with a higher `priority` first",
                retry_after=CHANGE_RETRY_S,
            )

    def _transfer(self, connection: ServerConnection, id: int, group: str, to: str) -> None:
        replica = self._node.replica(group)
        replica.transfer_for(connection, id, to or replica.successor())

    def _digest(self, connection: ServerConnection, id: int, group: str) -> None:
        self._node.answer(connection, id, digest(self._node.replica(group)))

    def _snapshot(self, connection: ServerConnection, id: int, group: str) -> None:
        replica = self._node.replica(group)

        async def take() -> dict[str, object]:
            snapshot = await replica.snapshots.take()
            return {"id": snapshot.id, "index": snapshot.index, "term": snapshot.term, "size": snapshot.size}

        self._node.answer(connection, id, take())


def decode_change(row: list[object]) -> MembershipChange:
    """Decodes a membership change, such as ["add", name, number, storage, promote, peer_address, client_address] or ["remove", name]."""
    match row:
        case ["add", str(name), int(number), str(storage), bool(promote), str(peer), str(client)]:
            member = Member(name, number, storage, voter=False, promote=promote, peer_address=peer, client_address=client)
            _check_member(member)
            return AddLearner(member)
        case ["promote", str(name)]:
            return PromoteLearner(name)
        case ["remove", str(name)]:
            return RemoveMember(name)
        case ["move", str(name), str(peer), str(client)]:
            _check_addresses(name, {port: at for port, at in (("peer address", peer), ("client address", client)) if at})
            return MoveMember(name, peer, client)
        case ["promote_by_hand", str(name)]:
            return ForcePrimary(name)
        case _:
            raise BadRequest(
                f"invalid membership change {row!r:.200}; the valid kinds are 'add', 'promote', 'remove', 'move' and 'promote_by_hand'"
            )


def _check_addresses(name: str, addresses: dict[str, str]) -> None:
    if problems := "; ".join(destination_problems(addresses)):
        raise BadRequest(f"member {name:.64}: {problems}")


def _check_member(member: Member) -> None:
    """Validates a new member before the change is proposed, because every node must apply the change once it is in the log."""
    try:
        checked_name(member.name)
    except ValueError as error:
        raise BadRequest(f"member {member.name:.64}: {error}") from None
    client = {"client address": member.client_address} if member.client_address else {}
    _check_addresses(member.name, {"peer address": member.peer_address, **client})
    if not 1 <= member.number <= NUMBER_MAX:
        raise BadRequest(f"member {member.name}: `number` must be between 1 and {NUMBER_MAX}, got {member.number}")
    if len(member.storage) > STORAGE_LENGTH_MAX:
        raise BadRequest(f"member {member.name}: a storage id must be at most {STORAGE_LENGTH_MAX} characters, got {len(member.storage)}")
    if not member.storage:
        raise BadRequest(f"member {member.name}: a storage id is required; `quorate status` shows the node's storage id")


async def digest(replica: Replica) -> dict[str, object]:
    """Returns a digest of the replica's entire state, including client sessions, together with the index and term of that state.

    Replicas that have applied the same entries return the same digest. The state is frozen at one index and encoded incrementally, so that
    other work can continue. Raises `Unavailable` if the replica has stopped.
    """
    applier = replica.applier
    async with applier.paused():
        index, term, encode = applier.index, applier.term, applier.machine.freeze()
    return {"index": index, "term": term, "digest": await replica.scheduler.run(hash_in_steps(encode()), digest)}
