"""Fast Paxos: acceptors receive values directly from any proposer, and all nodes learn the chosen value after two message delays.

Source: Lamport, "Fast Paxos" (2006), to which the section numbers refer. This engine is Multi-Paxos (protocols/multipaxos) with a second
kind of round. It reuses the elections, phase 1, classic rounds, window, leases, membership, leadership transfer, reads and turn handling of
Multi-Paxos. This package contains only the differences.

Rounds: as in Multi-Paxos, a ballot has one owner, the coordinator. A round is (ballot, stage). The stages of a ballot are its fast rounds
in order, and its classic round ranks above all of them. The stage of a vote is stored at the start of its data (see FAST in core).

Phases of a ballot

    phase 1        As in Multi-Paxos, but whole reports are kept, and rule O4 (picking.py) determines what may have been chosen.
    takeover       Every reported slot gets its value, or a no-op, in the classic round.
    classic        The leader assigns slots. Other nodes refuse proposals, and forward only values that lost in a fast round.
    fast           After Any(first slot), the acceptors assign slots. This requires a live fast quorum of three quarters (votes.py).
    collision      In coordinated recovery, the votes of a classic quorum serve as the phase 1b messages of the classic round, which the
                   coordinator starts immediately (2.2). In uncoordinated recovery, the acceptors see all votes, pick a value by the
                   same rule and vote for it in the recovery stage, which has an odd number (2.3).
    closing        A fast round ends when votes were lost, acceptors are out of step, a value won no slot, a membership change is
                   waiting, no fast quorum is alive, or the stage has run out of slots. Close requests all votes, and those of a classic
                   quorum decide every slot up to the last one with a vote. Classic rounds follow, and then another fast round, after a
                   backoff if votes were lost or most slots collided.

Slot assignment: each acceptor gives an arriving value its next free slot. As long as values arrive everywhere in the same order, all
acceptors assign the same slots. A value then travels from the proposer to the acceptors and on to all nodes, which takes two delays from
any node. Multi-Paxos takes three to four, except at the leader. A value that does not fit in the window waits at the acceptor as if it were
still in transit, and gets a slot when more values have been chosen.

Collisions: the values of two concurrent proposers may arrive in either order, so both collide in both slots. This becomes visible when the
votes are announced. Coordinated recovery costs two more delays (Accept, Accepted) until the leader knows the chosen values, and a third
(Chosen) until the other nodes do. Uncoordinated recovery costs one more round of votes for the first slot, and usually another for the
second. With three nodes, the two proposers form a classic quorum, so the first collision is detected one delay earlier. A losing value that
gets no slot is proposed again. An acceptor that missed a value is one slot behind, so every later slot collides. This lasts until a classic
vote or a learned value moves it past the other acceptors' slots, or until the stage is closed and the next one announces a common first
slot.

Under load, when nodes propose continuously, most slots collide. The coordinator then falls back to classic rounds, in which other nodes
redirect clients to the leader. Writing at all nodes therefore gives no more throughput than a single leader does, and less than sending all
writes to the leader. `quorate compare` measures this alongside the other engines. Fast rounds pay off when there are few concurrent
writers.

Messages (messages.py), in addition to those of Multi-Paxos. All carry the sender's ballot and the stage that they refer to.
    message             from -> to             when                               carries
    Any                 leader -> all          a fast round starts or has ended;  the slots first .. through that accept any value;
                                               repeated with heartbeats           an empty range means that the round has ended
    Values              proposer -> acceptors  once per turn; only to the leader  values; first, through, so that it can substitute
                                               in classic rounds                  for Any
    Voted               acceptor -> all        once per turn, after fsync of the  the origins voted for, one per slot from first on
                                               votes; repeated with heartbeats
    Close               leader -> acceptors    to end a fast round; repeated      first slot to report
                                               with heartbeats and for each part
    Closed              acceptor -> leader     after fsync of the end of its      votes, with values, for first .. through; last slot
                                               voting in that round               with a vote
    FastHeartbeatReply  any -> leader          instead of HeartbeatReply          round, last, known; tail: its highest fast vote

Persistent state: the same as in Multi-Paxos, plus the stage in the promise (FastPromised) and in each vote. A restarted acceptor does not
vote in any stage in which it may have voted before.

One slot per value: a value may receive votes in several slots, from different acceptors or in different rounds, but it must win only one.
These rules ensure that:

- An acceptor votes for an origin once per stage, and only within fast_window slots above its commit index.
- A value is sent again only in a later stage, and only by a proposer that knows that it won no slot below that stage's first slot. No
  earlier vote can choose it in a higher slot (proposer.py).
- A node that picks values uses one quorum for all slots and counts only the highest round of each origin. When it has a free choice, it
  picks only a value with so many votes that no fast quorum can choose that value elsewhere (picking.py).
- Slots are compacted only when the fast_window slots above them are all chosen. Until then, a node may need to know their origins.

An origin is therefore committed at most once, and the node that accepted a request never reports it as superseded. It proposes the value
again instead. A node that crashes, or that installs a snapshot over its pending values, reports no outcome, so the result is uncertain.
Sessions make the client's retry safe.

Reads: in a fast round, other nodes may learn a chosen value before the leader does. The lease is therefore not used. A read waits until the
leader sees a decision for every slot in which an acceptor of the confirming quorum had voted when it replied.

Membership changes happen in classic rounds. A request for one ends the current fast round, and the next fast round starts after the change
has taken effect.

Invariants (checked by the simulator): an acceptor votes once per slot and round, once per origin and stage, and never below its promise;
votes are safe with both fast and classic quorums; there is no fast vote without Any; a value chosen in a fast round is on the disks of a
fast quorum; each origin wins at most one slot. Each rule that maintains them is one method in rules.py.

Modules: engine and state; voting (acceptor and learner), which uses stage, votes and picking; proposer; coordinator; and proposing and
leading, which override components of Multi-Paxos.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.fastpaxos.engine import FastPaxos
from quorate.protocols.fastpaxos.messages import FastPromised
from quorate.protocols.fastpaxos.options import FastPaxosOptions
from quorate.protocols.fastpaxos.rules import FastRules

__all__ = ["FastPaxos", "FastPaxosOptions", "FastPromised", "FastRules", "fastpaxos"]

fastpaxos = core_factory(FastPaxos, FastPaxosOptions, FastPromised)
