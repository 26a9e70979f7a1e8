"""The core decides when a leadership transfer ends. Deposing the leader is its purpose and does not end it."""

from pathlib import Path

from quorate.cluster.replica.origins import DEPOSED_MS
from quorate.protocols.core import Note, PromoteLearner
from tests.support.cluster.node.world import Answers, World


async def test_a_transfer_request_is_answered_however_late_the_new_leader_appears(tmp_path: Path) -> None:
    """1. n1 starts a transfer to n2. 2. A vote deposes n1. 3. A busy machine delays n2's first message. A membership change that is pending
    meanwhile is reported as uncertain."""
    world, answers = await World(tmp_path).begin(), Answers()
    noted = world.effects()
    noted.notes.append(Note("became_leader", {}))
    await world.turn(noted)
    world.replica.reconfigure_for(answers, 1, PromoteLearner("n3"))
    world.replica.transfer_for(answers, 2, "n2")
    transfer = world.core.token()
    world.core.leader, world.core.term = None, 2
    noted = world.effects()
    noted.notes.append(Note("stepped_down", {}))
    await world.turn(noted)
    world.pass_time(DEPOSED_MS)
    world.pass_time(DEPOSED_MS)

    assert [1] == list(answers.errors)

    reported = world.effects()
    reported.done.append(transfer)
    await world.turn(reported)

    assert {2: None} == answers.replies
