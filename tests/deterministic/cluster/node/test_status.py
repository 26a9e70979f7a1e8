"""The status that a node reports for its groups."""

from pathlib import Path

from quorate.cluster.node.monitoring.status import group_status
from quorate.cluster.wire.dispatch import pack
from quorate.protocols.core import Progress
from tests.support.cluster.node.world import World


async def test_a_status_is_serializable_and_names_members_and_leader(tmp_path: Path) -> None:
    world = await World(tmp_path).begin()
    world.core.leader = "n2"
    world.core.progress = {"n2": Progress(5, "replicate")}
    await world.commit_words(b"a")
    status = group_status(world.replica)

    assert pack(status)
    assert ("follower", "n2", "n2:80", 1) == (status["role"], status["leader"], status["leader_address"], status["applied"])
    members = status["members"]
    assert isinstance(members, list)
    assert ["n1", "n2", "n3"] == [row["name"] for row in members]
    assert 5 == members[1]["match"] and "match" not in members[0]


async def test_a_stopped_replica_reports_failure_with_the_reason(tmp_path: Path) -> None:
    world = await World(tmp_path).begin()
    world.replica.fail(OSError("the disk is gone"))
    status = group_status(world.replica)

    assert ("failed", "OSError: the disk is gone") == (status["role"], status["failure"])
