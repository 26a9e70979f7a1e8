"""Tests which peers may connect. A node must not vote under its old name with a new disk, and foreign peers are refused by name."""

import pytest

from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.hello import PROTOCOL_VERSION, Hello
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.errors import BadRequest
from quorate.protocols.core import Configuration, Member

KNOWN = Configuration((Member("n1", 1, "disk-1"), Member("n2", 2, "disk-2")), index=40)


def identity(configuration: Configuration = KNOWN, *, node: str = "n1", storage: str = "disk-1") -> PeerIdentity:
    return PeerIdentity("demo", node, storage, 7, "127.0.0.1:7101", lambda: configuration, engine="raft")


def hello(**changes: object) -> Hello:
    fields: dict[str, object] = {
        "protocol": PROTOCOL_VERSION,
        "cluster": "demo",
        "source": "n2",
        "destination": "n1",
        "incarnation": 1,
        "storage": "disk-2",
        "claim": [],
        "address": "127.0.0.1:7102",
        "engine": "raft",
        "group_claims": {},
    }
    return Hello(**(fields | changes))  # type: ignore[arg-type]


def test_a_known_member_with_its_own_disk_is_accepted() -> None:
    assert "disk-1" == identity().welcome(hello()).storage


@pytest.mark.parametrize(
    ("changes", "both_sides"),
    [
        ({"protocol": 99}, ["protocol 99", f"speaks 10 to {PROTOCOL_VERSION}"]),
        ({"protocol": 9}, ["n2 runs a release before 0.6.0", "upgrade to 0.6.0 first"]),
        ({"cluster": "other"}, ["'other'", "'demo'"]),
        ({"engine": "zab"}, ["n2 runs the engine zab", "n1 runs raft"]),
        ({"destination": "n3"}, ["n3", "but reached n1"]),
        ({"storage": "disk-9"}, ["disk-9", "disk-2", "quorate member replace n2"]),
    ],
)
def test_a_foreign_peer_is_refused_with_an_error_that_names_both_sides(changes: dict[str, object], both_sides: list[str]) -> None:
    with pytest.raises(BadRequest) as refused:
        identity().welcome(hello(**changes))

    assert all(side in refused.value.message for side in both_sides), refused.value.message


def test_a_replaced_member_is_accepted_by_a_node_whose_configuration_is_older_than_the_replacement() -> None:
    """Otherwise the replaced node could lead and never reach those that lag behind its replacement."""
    assert identity().welcome(hello(storage="disk-9", claim=[0, 41])).storage


def test_an_uncommitted_change_does_not_exclude_a_member_that_was_replaced_later() -> None:
    """The uncommitted change may have a higher index in the local log than the replacement has in the other logs."""
    stale = KNOWN.proposed_in(3)

    assert identity(stale).welcome(hello(storage="disk-9", claim=[4, 12])).storage
    with pytest.raises(BadRequest):
        identity(stale).welcome(hello(storage="disk-9", claim=[2, 41]))


def test_a_joiner_answers_the_leader_whose_former_disk_its_old_log_names() -> None:
    """Seed 13 of wiped disks in the simulator. 1. n2 lost its disk, was replaced, and leads. 2. n1 is replaced too: the log that
    it is given begins with configurations that name n2's former disk. 3. It must dial n2 all the same, to acknowledge what it
    was given, or it never gets to the newer configuration. 4. Any disk other than the accepted one is still refused."""
    joiner = identity()
    with pytest.raises(BadRequest):
        joiner.check_storage("n2", "disk-9")
    joiner.welcome(hello(storage="disk-9", claim=[0, 41]))

    joiner.check_storage("n2", "disk-9")
    with pytest.raises(BadRequest):
        joiner.check_storage("n2", "disk-8")


def test_a_peers_claim_is_ignored_once_the_local_configuration_has_caught_up() -> None:
    configuration = KNOWN
    joiner = PeerIdentity("demo", "n1", "disk-1", 7, "127.0.0.1:7101", lambda: configuration, engine="raft")
    joiner.welcome(hello(storage="disk-9", claim=[0, 41]))
    configuration = Configuration(KNOWN.members, index=41)

    with pytest.raises(BadRequest):
        joiner.check_storage("n2", "disk-9")


def test_a_wiped_node_cannot_claim_a_newer_configuration() -> None:
    wiped = identity(Configuration(), node="n2", storage="disk-9")

    assert [] == wiped.hello_to("n1").claim


def test_a_member_says_which_configuration_names_its_disk() -> None:
    assert [0, 40] == identity().hello_to("n2").claim
    assert [] == identity(storage="disk-8").hello_to("n2").claim


def test_a_newcomer_that_no_configuration_names_may_connect() -> None:
    assert identity().welcome(hello(source="n4", storage="disk-4"))


def test_an_accepted_disk_is_ignored_by_a_group_that_still_lists_the_lost_disk() -> None:
    """1. n2's disk is lost. 2. It is replaced in the default group, so that n2 is accepted with its new one. 3. In "orders" its name still
    stands for the lost disk, which may have voted there: the new one must not vote again. 4. "users" knows it already."""
    known = Configuration((Member("n2", 2, "disk-2"),), index=5)
    replaced = Configuration((Member("n2", 4, "disk-9"),), index=8)
    node = PeerIdentity(
        "demo", "n1", "disk-1", 7, "h:1", lambda: replaced, engine="raft", groups=lambda: {"orders": known, "users": replaced}
    )

    node.welcome(hello(storage="disk-9"))
    assert {"orders"} == node.unrecognized_in(hello(storage="disk-9"))
    assert set() == node.unrecognized_in(hello(source="n3", storage="disk-3")), "an unknown peer may join the group later"


def test_a_group_accepts_a_disk_named_by_a_newer_configuration() -> None:
    """A joiner reads old configurations in the log, and must still accept the leader that sends it the log."""
    old = Configuration((Member("n2", 2, "disk-2"),), index=5)
    joiner = PeerIdentity("demo", "n1", "disk-1", 7, "h:1", Configuration, engine="raft", groups=lambda: {"orders": old})

    assert {"orders"} == joiner.unrecognized_in(hello(storage="disk-9", group_claims={"orders": [0, 5]}))
    assert set() == joiner.unrecognized_in(hello(storage="disk-9", group_claims={"orders": [0, 6]}))


def test_a_hello_claims_only_configurations_that_name_our_disk() -> None:
    groups = {
        "orders": Configuration((Member("n1", 1, "disk-1"),), index=3),
        "users": Configuration((Member("n1", 1, "a former disk"),), index=9),
        "new": Configuration(),
    }
    node = PeerIdentity("demo", "n1", "disk-1", 7, "h:1", Configuration, engine="raft", groups=lambda: groups)

    assert {"orders": [0, 3]} == node.hello_to("n2").group_claims


def test_the_highest_common_version_is_used_and_the_older_one_only_until_the_upgrade_is_finished() -> None:
    node = identity()
    assert PROTOCOL_VERSION == node.welcome(hello(protocol=PROTOCOL_VERSION + 1, oldest_protocol=10)).protocol
    assert 10 == node.welcome(hello(protocol=10, oldest_protocol=6)).protocol

    node.commands_version = COMMANDS_VERSION
    with pytest.raises(BadRequest, match="has finished its upgrade"):
        node.welcome(hello(protocol=10, oldest_protocol=6))


@pytest.mark.parametrize("source", ["n2", "n4"])
@pytest.mark.parametrize("its", [{"cluster_id": "old"}, {"cluster_id": ""}, {"protocol": 10}])
def test_no_later_configuration_lets_a_node_of_the_old_cluster_into_the_restored_one(source: str, its: dict[str, object]) -> None:
    restored = identity()
    restored.cluster_id, restored.commands_version = "new", COMMANDS_VERSION

    with pytest.raises(BadRequest, match=f"quorate member replace {source}"):
        restored.welcome(hello(source=source, storage="disk-9", claim=[7, 99], **its))


def test_a_member_of_an_unknown_cluster_is_refused_during_a_rolling_upgrade() -> None:
    node = identity()
    node.cluster_id, node.commands_version = "ours", 2

    with pytest.raises(BadRequest, match="appears to belong to another cluster"):
        node.welcome(hello(source="n4", storage="disk-9", claim=[7, 99]))


def test_the_cluster_id_is_learned_only_from_a_member() -> None:
    joiner = identity()
    joiner.welcome(hello(source="n4", cluster_id="a stranger's"))
    joiner.welcome(hello(cluster_id="ours"))

    assert "ours" == joiner.hello_to("n2").cluster_id
