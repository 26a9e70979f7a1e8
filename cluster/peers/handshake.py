"""The peer handshake, in which two nodes exchange and verify their cluster names, node names, protocol versions and storage ids."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from quorate.cluster.peers.hello import ANY_NODE, PROTOCOL_VERSION, Hello, Welcome
from quorate.cluster.replicated_log import FIRST_COMMANDS_VERSION, FORMATS, OLDEST_PROTOCOL_VERSION, OLDEST_RELEASE, WAY_FORWARD
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.storage.storage_ids import BACKUP_SEPARATOR, supersedes
from quorate.errors import BadRequest
from quorate.protocols.core import Configuration, NodeId


class PeerIdentity:
    """The identity that a node presents to its peers, and the checks that the node applies to its peers' identities."""

    def __init__(
        self,
        cluster: str,
        node: NodeId,
        storage: str,
        incarnation: int,
        address: str,
        configuration: Callable[[], Configuration],
        *,
        engine: str,
        groups: Callable[[], Mapping[str, Configuration]] = dict,
        client_address: str = "",
        quota_bytes: int = 0,
        lease_ms: int = 0,
        priority: int = -1,
        record_cluster_id: Callable[[str], None] = lambda cluster_id: None,
        tls: NodeTls | None = None,
    ) -> None:
        """Creates the identity.

        `configuration` returns the current configuration of the default group, which determines the members of the cluster. `groups`
        returns the configurations of the other groups.
        """
        self.cluster, self.node, self.storage, self.incarnation, self.address = cluster, node, storage, incarnation, address
        self.configuration = configuration
        self.engine = engine
        self._groups = groups
        self.bootstrap = b""
        self.member = False
        self.is_joining = False
        """True if this node has no initial configuration, and enters a cluster only by being added."""
        self.dialer: Hello | None = None
        """The `Hello` of the latest peer that belongs to a cluster and has connected to this node by name."""
        self.client_address = client_address
        """The advertised client address. It is empty if the cluster should not record this node's addresses, for example because the node
        is behind a proxy.
        """
        self.quota_bytes, self.lease_ms, self.priority = quota_bytes, lease_ms, priority
        self.commands_version = FIRST_COMMANDS_VERSION
        """The command version that the cluster has reached. It is below `COMMANDS_VERSION` until the upgrade is finished."""
        self.cluster_id = ""
        self.record_cluster_id = record_cluster_id
        """A callback that durably stores a cluster id learned from a peer. It can raise `OSError`."""
        self.tls = tls
        """The TLS setup with which nodes authenticate each other."""
        self._claims: dict[NodeId, tuple[str, tuple[int, ...]]] = {}
        """The storage id and `Hello.claim` that each member presented in its last successful handshake."""

    @property
    def protocols(self) -> range:
        """The protocol versions that this node currently supports. They exclude the releases that cannot apply the cluster's commands."""
        return range(max(FORMATS[self.commands_version].protocol, OLDEST_PROTOCOL_VERSION), PROTOCOL_VERSION + 1)

    @property
    def may_found(self) -> bool:
        """True while this node would create a cluster with its initial members. Only a restore does so beside an existing cluster."""
        return not self.is_joining and (self.dialer is None or BACKUP_SEPARATOR in self.storage)

    def hello_to(self, destination: NodeId) -> Hello:
        return Hello(
            protocol=PROTOCOL_VERSION,
            cluster=self.cluster,
            source=self.node,
            destination=destination,
            incarnation=self.incarnation,
            storage=self.storage,
            claim=self._claim(self.configuration()),
            address=self.address,
            engine=self.engine,
            group_claims={group: claim for group, configuration in self._groups().items() if (claim := self._claim(configuration))},
            oldest_protocol=self.protocols.start,
            cluster_id=self.cluster_id,
            client_address=self.client_address,
            quota_bytes=self.quota_bytes,
            lease_ms=self.lease_ms,
            priority=self.priority,
        )

    def _claim(self, configuration: Configuration) -> list[int]:
        mine = configuration.get(self.node)
        return list(configuration.place) if mine is not None and mine.storage == self.storage else []

    def welcome(self, hello: Hello) -> Welcome:
        """Validates a peer's `Hello` and returns the `Welcome` response. If the peer is rejected, raises an error that names both nodes."""
        protocol = self.common_protocol(hello.source, hello.protocols)
        if hello.cluster != self.cluster:
            raise BadRequest(
                f"{hello.source} belongs to cluster {hello.cluster!r}, but {self.node} belongs to {self.cluster!r}; check "
                "`cluster` and the member addresses in both nodes' configuration files"
            )
        if hello.destination not in (self.node, ANY_NODE):
            raise BadRequest(
                f"{hello.source} expected {hello.destination} at this address, but reached {self.node}; check the member addresses "
                f"in the configuration of {hello.source}"
            )
        if hello.engine != self.engine:
            raise BadRequest(
                f"{hello.source} runs the engine {hello.engine}, but {self.node} runs {self.engine}: all nodes of a cluster "
                "must run the same engine; correct `engine` in the configuration files, and start the corrected nodes with "
                "empty data directories"
            )
        if hello.destination != ANY_NODE:
            self.check_hello(hello)
            if hello.claim:
                self.dialer = hello
            if self.configuration().get(hello.source) is not None:
                self._claims[hello.source] = hello.storage, tuple(hello.claim)
        return Welcome(
            self.storage,
            self.bootstrap,
            self.member,
            protocol,
            self.protocols.start,
            self.cluster_id,
            self.node,
            self.address,
            self.client_address,
            declines_founding=not self.may_found,
        )

    def common_protocol(self, peer: NodeId, theirs: range) -> int:
        """Returns the highest protocol version that both nodes support. Raises `BadRequest` if they have no version in common."""
        ours = self.protocols
        highest = min(ours.stop, theirs.stop) - 1
        if highest in ours and highest in theirs:
            return highest
        remedy = "their releases cannot run in one cluster; run `quorate upgrade status` from the newer release"
        if highest < OLDEST_PROTOCOL_VERSION:
            remedy = f"{peer} runs a release before {OLDEST_RELEASE}; {WAY_FORWARD}"
        elif highest < ours.start:
            remedy = f"the cluster of {self.node} has finished its upgrade, so install the same release on {peer}. {_leftover_advice(peer)}"
        raise BadRequest(f"{peer} speaks peer protocol {_versions(theirs)}, {self.node} speaks {_versions(ours)}: {remedy}")

    def check_hello(self, hello: Hello) -> None:
        """Checks a peer's protocol version, cluster id and storage id. These checks must keep passing for as long as the peer's connection
        is open.
        """
        self.common_protocol(hello.source, hello.protocols)
        self._check_cluster_id(hello.source, hello.storage, hello.cluster_id)
        self.check_storage(hello.source, hello.storage, hello.claim)
        is_anonymous_member = hello.claim and not hello.cluster_id
        if is_anonymous_member and self.commands_version > FIRST_COMMANDS_VERSION and not self._is_member(hello.source, hello.storage):
            # All members know the cluster id by the end of any upgrade, so this peer must have joined another cluster under a release
            # that had no cluster ids.
            raise BadRequest(
                f"{hello.source} appears to belong to another cluster: it reports being a cluster member, but has no cluster id and "
                f"is not a member of this cluster. {_leftover_advice(hello.source)}"
            )

    def welcome_suspended(self, hello: Hello) -> Welcome:
        """Works like `welcome` for a suspended node, whose storage id is not expected to be known."""
        self._check_cluster_id(hello.source, hello.storage, hello.cluster_id)
        return self.welcome(replace(hello, destination=ANY_NODE))

    def check_welcome(self, peer: NodeId, welcome: Welcome) -> None:
        """Validates a peer's `Welcome` message before anything else is sent to that peer."""
        self._check_cluster_id(peer, welcome.storage, welcome.cluster_id)
        self.check_storage(peer, welcome.storage)
        self.check_bootstrap(peer, welcome.bootstrap)

    def _check_cluster_id(self, peer: NodeId, storage: str, cluster_id: str) -> None:
        """Raises `BadRequest` if the peer has a different cluster id.

        A node that joined after the bootstrap does not know the cluster id at first. In this method, such a node adopts the peer's cluster
        id, provided that the node's own configuration lists the peer's storage id.
        """
        if cluster_id in ("", self.cluster_id):
            return
        if self.cluster_id:
            raise BadRequest(
                f"{peer} and {self.node} belong to different clusters named {self.cluster!r}, with the ids {cluster_id} and "
                f"{self.cluster_id}. Either one cluster was restored from a backup, or the clusters were bootstrapped with "
                f"different members. {_leftover_advice(peer)}"
            )
        if self._is_member(peer, storage):
            with suppress(OSError):  # The next handshake provides the id again.
                self.adopt_cluster_id(cluster_id)

    def adopt_cluster_id(self, cluster_id: str) -> None:
        self.record_cluster_id(cluster_id)
        self.cluster_id = cluster_id

    def _is_member(self, peer: NodeId, storage: str) -> bool:
        known = self.configuration().get(peer)
        return known is not None and known.storage == storage

    def check_bootstrap(self, peer: NodeId, bootstrap: bytes) -> None:
        """Rejects a peer that was bootstrapped with different members.

        Such a peer belongs to another cluster with the same name, and the two clusters must not merge.
        """
        if not bootstrap or not self.bootstrap or bootstrap == self.bootstrap:
            return
        ours, theirs = (Configuration.decode(data, 0) for data in (self.bootstrap, bootstrap))
        if {(member.name, member.number) for member in ours.members} != {(member.name, member.number) for member in theirs.members}:
            raise BadRequest(
                f"{peer} bootstrapped its cluster with {', '.join(theirs.names)}, but {self.node} used {', '.join(ours.names)}, "
                "because their configuration files listed different members. Correct the members in the files, and wipe the "
                "nodes that have bootstrapped a separate cluster"
            )

    def unrecognized_in(self, hello: Hello) -> set[str]:
        """Returns the groups that do not recognize the peer's storage id. The peer's messages for those groups are dropped."""
        return {group for group, configuration in self._groups().items() if self.is_unrecognized(configuration, group, hello)}

    def is_unrecognized(self, configuration: Configuration, group: str, hello: Hello) -> bool:
        """Returns True if the group lists this peer with a different storage id.

        The result is False if the peer reports a newer configuration that includes its current storage id.

        Membership changes are made one group at a time, so the default group can admit a replacement disk before the other groups do.
        Without this check, the new disk could vote in those groups without knowing the votes that were stored on the lost disk.
        """
        known = configuration.get(hello.source)
        return known is not None and known.storage != hello.storage and tuple(hello.group_claims.get(group, ())) <= configuration.place

    def check_storage(self, peer: NodeId, storage: str, claim: Sequence[int] = ()) -> None:
        """Rejects a peer whose disk was replaced, unless the peer reports a newer configuration that includes its new disk.

        A peer with a replaced disk must not vote under its old name.

        When this node dials a peer, the check uses the configuration that the peer reported in its last `Hello`. This matters while a
        joining node replays the log, because old configurations in the log can list the leader's previous disk. The joining node must still
        respond to the leader. Otherwise the node would never receive the newer configuration.
        """
        configuration = self.configuration()
        disk, claimed = self._claims.get(peer, ("", ()))
        newest = max(tuple(claim), claimed if disk == storage else ())
        known = configuration.get(peer)
        if known is None or known.storage == storage or newest > configuration.place:
            return
        if supersedes(storage, known.storage) or supersedes(known.storage, storage):
            raise BadRequest(f"{peer} has lost writes, and is waiting for the leader to rebuild it", replaced=peer)
        raise BadRequest(
            f"{peer} presents storage id {storage}, but the cluster expects {known.storage}, so the node's disk was wiped or "
            f"replaced. The node's votes and acknowledgements do not count; run `quorate member replace {peer}` to bring it "
            "back as a learner",
            replaced=peer,
        )


def _versions(spoken: range) -> str:
    return " to ".join(map(str, sorted({spoken.start, spoken.stop - 1})))


def _leftover_advice(peer: NodeId) -> str:
    return f"If {peer} is left over from a previous cluster, start it with an empty data directory and run `quorate member replace {peer}`"
