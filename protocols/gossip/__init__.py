"""Gossip: leaderless membership (SWIM with Lifeguard), and a replicated store that any node may write at any time.

Sources: Das, Gupta, Motivala, "SWIM" (2002); Dadgar, Phillips, Currey, "Lifeguard" (2018); van Renesse et al., "Efficient Reconciliation
and Flow Control for Anti-Entropy Protocols" (2008), which describes Scuttlebutt; Shapiro et al., "Conflict-Free Replicated Data Types"
(2011). Constants and formulas follow HashiCorp's memberlist unless a comment says otherwise.

Messages (messages.py, store.py). Each probe has a sequence `number`, which the response echoes.
A `Claim` is a statement about the state of one member, and a `Cell` is one item in the store.
    Ping (node -> member)
        Probes the member called `name`. A node sends one ping per second, and repeats it over a stream if no `Ack` arrives. `root` is a
        hash of the sender's state.
    Ack (member -> requester)
        Responds to a probe immediately. `root` is a hash of the probed member's state.
    PingRequest (node -> three other members)
        Sent if no `Ack` arrives within half a second. It asks the receivers to probe the member with the given `name` and `address`.
    Nack (member -> requester)
        Reports that an indirect probe also received no `Ack`.
    Claim (any node -> three other members)
        Sent when the state of a member changes. It carries the member's `name`, `boot` ID, `address`, `tags`, `incarnation` and `status`.
        `by` is the node that made the statement, and `replaces` is the boot ID of a process that it overrides.
    Cell (any node -> three other members)
        Sent when an item in the store changes. See store.py.
    Heartbeat (any node -> three other members)
        Sent every second if the `phi` option is set. It carries the member's `name` and `boot` ID, and the `number` of heartbeats that the
        member has sent.
    Sync (node -> any member)
        Sent when a node joins, when two state hashes differ, and every 30 s. It carries the whole member list (`claims`), and the `digest`
        and `hashes` of the store. `is_answer` is True in the reply.
    Delta (either side of a `Sync` -> the other side)
        Carries the `cells` that the receiver is missing. `reached` is the digest that the receiver will have after merging them.
    Look (any process -> member)
        Requests the member list without joining the group. The response is a `Sync` that contains only the member list.
    Recipient (in any packet)
        Carries the `name_hash` and `group_hash` of the intended receiver. Any other receiver ignores the whole packet.

`Claim` and `Cell` messages are piggybacked on the next outgoing packet, and each is retransmitted a limited number of times. A `Sync` is
sent over a stream and repairs any update that was missed.

When two `Claim` messages about a member conflict, the greater one wins. For incarnation i, the order is alive(i) < suspect(i) < dead(i) <
left(i) < alive(i + 1). Only the member itself can claim to be alive, so a suspected member that is still running refutes the suspicion with
a higher incarnation. A member is declared dead only after it has had time to refute the suspicion, and that time shrinks as more members
confirm the suspicion. A node that misses expected responses assumes that it might be the faulty one, and extends its timeouts
(suspicion.py).
"""

lazy from quorate.protocols.gossip.membership import (
    Event as Event,
    GossipOptions as GossipOptions,
    NameTaken as NameTaken,
    PeerChanged as PeerChanged,
    PeerDied as PeerDied,
    PeerJoined as PeerJoined,
    PeerLeft as PeerLeft,
)
lazy from quorate.protocols.gossip.messages import Claim as Claim, Packet as Packet, Peer as Peer, Status as Status
lazy from quorate.protocols.gossip.node import TICK_MS as TICK_MS, Effects as Effects, GossipNode as GossipNode, Send as Send
lazy from quorate.protocols.gossip.store import Cell as Cell, GossipStore as GossipStore, Kind as Kind

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
