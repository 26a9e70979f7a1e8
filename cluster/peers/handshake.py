"""What nodes say and demand when they connect: cluster, names, protocol version, and the disk that they vote with."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from quorate.cluster.peers.hello import ANY_NODE, OLDER_PROTOCOL_VERSION, PROTOCOL_VERSION, Hello, Welcome
from quorate.cluster.security.tls.node import NodeTls
from quorate.errors import BadRequest
from quorate.protocols.core import Configuration, NodeId


class PeerIdentity:
    """What a node says and demands when another one connects. `configuration` is a function: it changes while we run."""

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
    ) -> None:
        """`configuration` is that of the default group: it says who belongs to the cluster. `groups` gives those of the others."""
        self.cluster, self.node, self.storage, self.incarnation, self.address = cluster, node, storage, incarnation, address
        self.configuration = configuration
        self.engine = engine
        self._groups = groups
        self.bootstrap = b""
        self.member = False
        self.client_address = ""
        """Empty where the addresses of this node are not to be recorded."""
        self.quota_bytes = 0
        self.is_upgraded = False
        """Whether the cluster has finished its upgrade to this release."""
        self.cluster_id = ""
        self.record_cluster_id: Callable[[str], None] = lambda cluster_id: None
        """Makes one durable that was learned from a peer. OSError."""
        self.tls: NodeTls | None = None
        """By which nodes prove their names to each other."""
        self._claims: dict[NodeId, tuple[str, tuple[int, ...]]] = {}
        """What members said of themselves when they were last let in: (storage, claim)."""

    @property
    def protocols(self) -> range:
        """The versions that this node speaks now."""
        return range(PROTOCOL_VERSION if self.is_upgraded else OLDER_PROTOCOL_VERSION, PROTOCOL_VERSION + 1)

    def hello_to(self, destination: NodeId, protocol: int = PROTOCOL_VERSION) -> Hello:
        return Hello(
            protocol=protocol,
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
        )

    def _claim(self, configuration: Configuration) -> list[int]:
        mine = configuration.get(self.node)
        return list(configuration.place) if mine is not None and mine.storage == self.storage else []

    def welcome(self, hello: Hello) -> Welcome:
        """Let in, or refuse with an error that names both sides."""
        protocol = self.common_protocol(hello.source, hello.protocols)
        if hello.cluster != self.cluster:
            raise BadRequest(f"{hello.source} belongs to cluster {hello.cluster!r}, {self.node} to {self.cluster!r}; check the addresses")
        if hello.destination not in (self.node, ANY_NODE):
            raise BadRequest(f"{hello.source} looks for {hello.destination} here, but this is {self.node}; check the addresses")
        if hello.engine != self.engine:
            raise BadRequest(
                f"{hello.source} runs the engine {hello.engine}, {self.node} runs {self.engine}: all nodes of a cluster must run the same; "
                "correct `engine` in the files, and start the corrected nodes with empty data directories"
            )
        if hello.destination != ANY_NODE:
            self.check_hello(hello)
            if self.configuration().get(hello.source) is not None:
                self._claims[hello.source] = hello.storage, tuple(hello.claim)
        oldest = self.protocols.start
        return Welcome(
            self.storage, self.bootstrap, self.member, protocol, oldest, self.cluster_id, self.node, self.address, self.client_address
        )

    def common_protocol(self, peer: NodeId, theirs: range) -> int:
        """The highest version that both speak; BadRequest if there is none."""
        ours = self.protocols
        highest = min(ours.stop, theirs.stop) - 1
        if highest in ours and highest in theirs:
            return highest
        remedy = "only a release and the one before it work in one cluster, until `quorate upgrade finish`"
        if highest == OLDER_PROTOCOL_VERSION:
            remedy = f"the cluster of {self.node} has finished its upgrade, so install its release on {peer}. {_if_foreign(peer)}"
        raise BadRequest(f"{peer} speaks peer protocol {_versions(theirs)}, {self.node} speaks {_versions(ours)}: {remedy}")

    def check_hello(self, hello: Hello) -> None:
        """What has to hold for as long as its connection lasts."""
        self.common_protocol(hello.source, hello.protocols)
        self._check_cluster_id(hello.source, hello.storage, hello.cluster_id)
        self.check_storage(hello.source, hello.storage, hello.claim)
        is_anonymous_member = hello.claim and not hello.cluster_id
        if is_anonymous_member and self.is_upgraded and not self._is_member(hello.source, hello.storage):
            # By the end of an upgrade all members know the id. This one joined some cluster under the older release.
            raise BadRequest(f"{hello.source} is a member of a cluster whose id it does not know. {_if_foreign(hello.source)}")

    def check_welcome(self, peer: NodeId, welcome: Welcome) -> None:
        """Before anything is sent to the peer."""
        self._check_cluster_id(peer, welcome.storage, welcome.cluster_id)
        self.check_storage(peer, welcome.storage)
        self.check_bootstrap(peer, welcome.bootstrap)

    def _check_cluster_id(self, peer: NodeId, storage: str, cluster_id: str) -> None:
        """A node that joined later learns the id here, from a peer whose disk its own log names."""
        if cluster_id in ("", self.cluster_id):
            return
        if self.cluster_id:
            raise BadRequest(
                f"{peer} and {self.node} belong to two clusters named {self.cluster!r}, with the ids {cluster_id} and {self.cluster_id}: "
                f"one was restored from a backup, or they began with different members. {_if_foreign(peer)}"
            )
        if self._is_member(peer, storage):
            with suppress(OSError):  # the next hello brings it again
                self.adopt_cluster_id(cluster_id)

    def adopt_cluster_id(self, cluster_id: str) -> None:
        self.record_cluster_id(cluster_id)
        self.cluster_id = cluster_id

    def _is_member(self, peer: NodeId, storage: str) -> bool:
        known = self.configuration().get(peer)
        return known is not None and known.storage == storage

    def check_bootstrap(self, peer: NodeId, bootstrap: bytes) -> None:
        """Two nodes whose files named different initial members stand in two clusters of one name, and must not become one."""
        if not bootstrap or not self.bootstrap or bootstrap == self.bootstrap:
            return
        ours, theirs = (Configuration.decode(data, 0) for data in (self.bootstrap, bootstrap))
        if {(member.name, member.number) for member in ours.members} != {(member.name, member.number) for member in theirs.members}:
            raise BadRequest(
                f"{peer} began its cluster with {', '.join(theirs.names)}, {self.node} with {', '.join(ours.names)}: their files named "
                "different members. Correct the members in the files, and wipe the nodes that have begun a cluster of their own"
            )

    def unrecognized_in(self, hello: Hello) -> set[str]:
        """The groups in which the peer's disk has no standing; what it says there is not heard."""
        return {group for group, configuration in self._groups().items() if self.is_unrecognized(configuration, group, hello)}

    def is_unrecognized(self, configuration: Configuration, group: str, hello: Hello) -> bool:
        """Whether the group knows this peer with another disk, and the peer knows nothing newer.

        A change of members is made group by group: a new disk that the default group has let in already may still stand
        in for the lost one elsewhere, where it has forgotten what that one promised.
        """
        known = configuration.get(hello.source)
        return known is not None and known.storage != hello.storage and tuple(hello.group_claims.get(group, ())) <= configuration.place

    def check_storage(self, peer: NodeId, storage: str, claim: Sequence[int] = ()) -> None:
        """A node whose disk was replaced must not vote under its old name, unless a newer configuration than ours says so.

        What a peer claimed when it was let in holds for dialling it too. A joiner that reads old configurations in the log it is
        given meets its own leader's former disk there: it must still answer that leader, or it never gets to the newer one.
        """
        configuration = self.configuration()
        disk, claimed = self._claims.get(peer, ("", ()))
        newest = max(tuple(claim), claimed if disk == storage else ())
        known = configuration.get(peer)
        if known is None or known.storage == storage or newest > configuration.place:
            return
        raise BadRequest(
            f"{peer} comes with storage {storage}, but the cluster knows it with {known.storage}: its disk was wiped or exchanged. "
            f"Its votes and acks do not count; run `quorate member replace {peer}` to bring it back as a learner",
            replaced=peer,
        )


def _versions(spoken: range) -> str:
    return " to ".join(map(str, sorted({spoken.start, spoken.stop - 1})))


def _if_foreign(peer: NodeId) -> str:
    return f"If {peer} is left from a former cluster, start it with an empty data directory and run `quorate member replace {peer}`"
