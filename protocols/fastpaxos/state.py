"""The node state of Multi-Paxos, plus the number of the lowest fast round in which this acceptor may still vote.

Three things are persistent: the promised ballot, that round number, and the highest-round vote in each slot. They are durable before any
response depends on them.
"""

from random import Random

from quorate.protocols.core import Configuration, Entry, Message, NodeId, Snapshot
from quorate.protocols.fastpaxos.messages import FastPromised
from quorate.protocols.fastpaxos.options import FastPaxosOptions
from quorate.protocols.fastpaxos.rules import FastRules
from quorate.protocols.multipaxos.messages import Promised
from quorate.protocols.multipaxos.state import PaxosState


class FastState(PaxosState):
    """The state of one node. `fast_options` and `fast_rules` are the same objects as `options` and `rules`, with their Fast Paxos types."""

    def __init__(
        self,
        node: NodeId,
        members: Configuration,
        options: FastPaxosOptions,
        rules: FastRules,
        rng: Random,
        incarnation: int,
        promise: FastPromised | None,
        snapshot: Snapshot | None,
        entries: list[Entry],
    ) -> None:
        kept = None if promise is None else Promised(promise.ballot, promise.chosen, promise.number)
        super().__init__(node, members, options, rules, rng, incarnation, kept, snapshot, entries)
        self.fast_options = options
        self.fast_rules = rules
        self.stage = promise.stage if promise else 0
        """The lowest fast round of the current ballot in which this acceptor may vote. After a restart, the acceptor may vote only in
        higher rounds.
        """
        self.stage_serial = 0
        """The serial number of the write batch that contains `stage`."""

    def set_ballot(self, ballot: int) -> None:
        super().set_ballot(ballot)
        self.stage = 0

    def set_stage(self, stage: int) -> None:
        """Saves the round number in the current batch.

        Only votes and reports of votes depend on it, and they wait for their own sync. Heartbeat replies must not wait: on a slow disk,
        every new round would silence the acceptor, and the leader would lose its quorum.
        """
        if stage > self.stage:
            self.stage, self.stage_serial = stage, self.out.serial
            self.save_due = True

    @property
    def stage_durable(self) -> bool:
        """True if the round number would survive a crash."""
        return self.stage_serial <= self.synced_serial

    def promise(self) -> Message:
        rules = self.fast_rules
        return FastPromised(
            rules.ballot_to_persist(self.ballot), rules.chosen_to_persist(self.commit), self.number, rules.stage_to_persist(self.stage)
        )
