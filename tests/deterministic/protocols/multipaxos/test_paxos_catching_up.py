"""A Paxos leader brings up to date a member that is further behind than the largest gap in which an acceptor votes."""

from collections.abc import Callable
from random import Random

import pytest

from quorate.protocols.core import Configuration, Core, Effects, Member, Snapshot, Transfer
from quorate.protocols.fastpaxos import FastPaxosOptions, fastpaxos
from quorate.protocols.multipaxos import MultiPaxosOptions, multipaxos

MEMBERS = Configuration(tuple(Member(f"n{number}", number) for number in (1, 2, 3)))
RESTORED_INDEX = 1_800_000_000_000_000
"""The log of a restored cluster begins at the Unix time in microseconds."""
TICKS_MAX = 200


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (multipaxos, MultiPaxosOptions(election_ticks=20, heartbeat_ticks=2, lease_ticks=5)),
        (fastpaxos, FastPaxosOptions(election_ticks=20, heartbeat_ticks=2, lease_ticks=5)),
    ],
    ids=["multipaxos", "fastpaxos"],
)
def test_an_empty_member_of_a_restored_cluster_gets_the_snapshot_and_refuses_no_message(
    make: Callable[..., Core], options: MultiPaxosOptions
) -> None:
    snapshot = Snapshot("restored", RESTORED_INDEX, 0, MEMBERS)
    cores = {name: make(name, MEMBERS, options, Random(seed), 1, None, snapshot, []) for seed, name in enumerate(("n1", "n2"))}
    cores["n3"] = make("n3", Configuration(), options, Random(3), 1, None, None, [])
    transfers: list[Transfer] = []

    for _ in range(TICKS_MAX):
        for name, core in cores.items():
            core.tick()
            effects = core.take() or Effects(0)
            assert name != "n3" or not effects.entries
            core.synced(effects.serial)
            transfers += effects.transfers
            for send in effects.sends + effects.sends_after_sync:
                cores[send.to].receive(name, send.message)

    assert [Transfer("n3", snapshot)] == transfers[:1]
