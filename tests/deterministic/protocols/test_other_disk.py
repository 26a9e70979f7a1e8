"""A node that has lost its disk must not become leader through a configuration that names the lost disk, even as the only voter.

KRaft's seed 40395: 1. n1, once the only voter, loses its disk and is added again as a learner. 2. While it catches up, its log ends at the
initial configuration, which names it as the only voter, on the lost disk. 3. The leader dies. 4. With that configuration, n1 would elect
itself in a term that another node leads.
"""

from dataclasses import replace
from random import Random

import pytest

from quorate.protocols.core import Configuration, Core, Member
from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.engines.engine import on_disk

MEMBER = Member("n1", 1, storage="the lost disk")
TICKS = 2_000


def alone(engine: str, storage: str) -> Core:
    """Runs n1 alone on the given disk for a while, with a configuration that names it as the only voter."""
    made = load(engine)
    options = on_disk(made.configure(), storage)
    core = made.factory("n1", Configuration((MEMBER,)), options, Random(1), 1, None, None, [])
    for _ in range(TICKS):
        core.tick()
        effects = core.take()
        if effects is not None:
            core.synced(effects.serial)
    return core


@pytest.mark.parametrize("engine", sorted(ENGINES))
def test_the_only_voter_leads_on_its_own_disk_only(engine: str) -> None:
    assert "n1" == alone(engine, "the lost disk").leader
    assert "n1" == alone(engine, "").leader
    assert alone(engine, "a new disk").leader is None


def test_an_unknown_disk_matches_any_disk() -> None:
    configuration = Configuration((MEMBER, Member("n2", 2), Member("n3", 3, storage="disk", voter=False)))

    assert configuration.has_voter("n1", "the lost disk")
    assert configuration.has_voter("n1", "")
    assert not configuration.has_voter("n1", "a new disk")
    assert configuration.has_voter("n2", "whatever")
    assert not configuration.has_voter("n3", "disk")
    assert not configuration.has_voter("n4", "")
    assert not replace(configuration, members=()).has_voter("n1", "")
