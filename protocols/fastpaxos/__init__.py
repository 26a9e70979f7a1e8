"""Fast Paxos: acceptors receive values directly from any proposer, and all nodes learn the chosen value after two message delays.

Source: Lamport, "Fast Paxos" (2006), to which the section numbers refer. This engine is Multi-Paxos (protocols/multipaxos) with a second
kind of round. This package contains only the differences. Elections, phase 1, classic rounds, the window of open slots, leases, membership,
leadership transfer, reads and batching all come from Multi-Paxos.

As in Multi-Paxos, each ballot has one owner, which is called the coordinator. A ballot can have many fast rounds. They are numbered in
order, and the number of a round within its ballot is called its stage. The ballot's classic round ranks above all of its fast rounds. A
vote stores its stage at the start of its data (see `FAST` in core/values.py). A value is identified by its proposal ID, `Entry.origin`.

A ballot has the following phases:

1. Prepare. Phase 1 runs as in Multi-Paxos, but the coordinator keeps every reported vote. Rule O4 (picking.py) then determines which values
   might have been chosen.
2. Takeover. In the classic round, the coordinator proposes the picked value, or a no-op, for every reported slot.
3. Classic rounds. The leader assigns slots. Other nodes refuse new proposals, and forward only values that won no slot in a fast round.
4. Fast round. After the coordinator's `Any` message, the acceptors assign slots themselves. This requires a fast quorum, which is three
   quarters of the acceptors, to be alive (votes.py).
5. Collision recovery. In coordinated recovery, the votes of a classic quorum serve as phase 1b messages, and the coordinator starts the
   classic round immediately (2.2). In uncoordinated recovery, each acceptor sees all votes and picks a value by the same rule. It votes for
   that value in a recovery round, which has an odd stage (2.3).
6. Closing. The coordinator ends a fast round when votes were lost, the acceptors assign different slots, a value won no slot, a membership
   change or bulk data is waiting, no fast quorum is alive, or the round has run out of slots. Its `Close` message requests all votes.
   The votes of a classic quorum then decide every slot up to the last one with a vote. Classic rounds follow until the next fast round,
   which is delayed by a backoff if votes were lost or most slots collided.

Slot assignment: each acceptor puts an arriving value in its next free slot. As long as values arrive everywhere in the same order, all
acceptors assign the same slots. A value then travels from the proposer to the acceptors and on to all nodes, which takes two message delays
from any node. Multi-Paxos needs three or four delays for a write at any node other than the leader. If all slots in the window are taken,
an arriving value waits at the acceptor as if it were still in transit. It gets a slot when the window advances.

Collisions: the values of two concurrent proposers can arrive in either order, so they collide in two slots. The collision becomes visible
when the votes are announced. Coordinated recovery costs two more message delays (`Accept`, `Accepted`) until the leader knows the chosen
values, and a third (`Chosen`) until the other nodes do. Uncoordinated recovery costs one more round of votes for the first slot, and
usually another for the second. With three nodes, the two proposers form a classic quorum, so the first collision is detected one delay
earlier. A value that wins no slot is proposed again. An acceptor that missed a value is one slot behind, so every later slot collides. The
collisions continue until a classic vote or a learned value moves that acceptor past the other acceptors' slots, or until the next fast
round gives all acceptors the same first slot.

Under load, when nodes propose continuously, most slots collide. The coordinator then falls back to classic rounds, in which other nodes
redirect clients to the leader. Writing at all nodes therefore gives no more throughput than a single-leader engine, and less than sending
all writes to the leader. `quorate compare` measures this alongside the other engines. Fast rounds pay off when there are few concurrent
writers.

Messages (messages.py). All carry the sender's `ballot` and the `stage` of the fast round that they refer to.
These messages are used in addition to those of Multi-Paxos.
    Any (leader -> all nodes)
        Starts a fast round, in which acceptors may vote for any value in the slots `first` to `through`. An empty range means that the fast
        round has ended. The message is repeated with each heartbeat.
    Values (proposer -> acceptors)
        Carries the proposer's `values`, once per batch of inputs. It also repeats `first` and `through`, so that it can replace a lost
        `Any` message. During classic rounds, it is sent only to the leader.
    Voted (acceptor -> all nodes)
        Announces votes once they are durable, and is repeated with each heartbeat. `origins` has one proposal ID for each slot from `first`
        on.
    Close (leader -> acceptors)
        Ends a fast round, and requests the votes from slot `first` on. It is repeated with each heartbeat, and for each further part of a
        long report.
    Closed (acceptor -> leader)
        Sent once the acceptor has durably stopped voting in the round. It carries the `votes`, with their values, for the slots `first` to
        `through`. `last` is the acceptor's highest slot with a vote.
    FastHeartbeatReply (any node -> leader)
        Replaces `HeartbeatReply`. In addition to `round`, `last` and `known`, it carries `tail`, which is the highest slot in which the
        sender has cast a fast vote.

The persistent state is that of Multi-Paxos, plus the stage in the hard state (`FastPromised`) and in each vote. A restarted acceptor does
not vote in any fast round in which it might have voted before.

One slot per value: a value can receive votes in several slots, from different acceptors or in different rounds, but it must win only one
slot. The following rules ensure this:

- An acceptor votes for a value once per fast round, and only within `fast_window` slots above its commit index.
- A proposer sends a value again only in a later round, and only if it knows that the value won no slot below that round's first slot. No
  earlier vote can choose the value in a higher slot (proposer.py).
- A node that picks values uses one quorum for all slots, and counts only each value's votes from its highest round. When the node has a
  free choice, it picks a value only if that value has so many votes that no fast quorum can choose it elsewhere (picking.py).
- A slot is compacted only when the `fast_window` slots above it are all chosen. Until then, a node might need to know which value won it.

A proposal is therefore committed at most once. If a value loses its slot, the node that accepted the request proposes the value again
instead of reporting it as superseded. A node that crashes, or that installs a snapshot while values are pending, reports no outcome for
those values, so their result is uncertain. Client sessions make the retry safe.

Reads: in a fast round, other nodes can learn a chosen value before the leader does. The lease is therefore not used. Instead, the acceptors
that confirm a read report the highest slot in which they have voted, and the read waits until the leader knows the values chosen up to that
slot.

Membership changes happen in classic rounds. A request for a change ends the current fast round, and the next fast round starts after the
change has taken effect.

The simulator checks the following invariants. Each rule that maintains them is one method in rules.py.

- An acceptor votes once per slot and round, once per value and fast round, and never below its promise.
- Votes are safe with both fast and classic quorums.
- No acceptor casts a fast vote unless an `Any` message has started the round.
- A value that was chosen in a fast round is on the disks of a fast quorum.
- Each proposal wins at most one slot.

The main modules are engine.py, state.py, proposer.py, coordinator.py and voting.py (acceptor and learner). voting.py uses stage.py,
votes.py and picking.py. proposing.py and leading.py override components of Multi-Paxos.
"""

from quorate.protocols.core.interface import core_factory
from quorate.protocols.fastpaxos.engine import FastPaxos
from quorate.protocols.fastpaxos.messages import FastPromised
from quorate.protocols.fastpaxos.options import FastPaxosOptions
from quorate.protocols.fastpaxos.rules import FastRules

__all__ = ["FastPaxos", "FastPaxosOptions", "FastPromised", "FastRules", "fastpaxos"]

fastpaxos = core_factory(FastPaxos, FastPaxosOptions, FastPromised)
