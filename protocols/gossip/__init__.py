"""Gossip: leaderless membership (SWIM with Lifeguard), and a replicated store that any node may write at any time.

Sources: Das, Gupta, Motivala, "SWIM" (2002); Dadgar, Phillips, Currey, "Lifeguard" (2018); van Renesse et al., "Efficient Reconciliation
and Flow Control for Anti-Entropy Protocols" (2008), which describes Scuttlebutt; Shapiro et al., "Conflict-Free Replicated Data Types"
(2011). Constants and formulas follow HashiCorp's memberlist unless a comment says otherwise.

Messages (messages.py, store.py). Each response carries the sequence number of its request.
    message      from -> to           when                                          carries
    Ping         node -> member       every second; also by stream if no Ack comes  name of the target; root: the sender's state hash
    Ack          member -> requester  immediately                                   root: the sender's state hash
    PingRequest  node -> 3 helpers    no Ack within half a second                   name and address of the silent member
    Nack         helper -> requester  the helper received no Ack either             -
    Claim        any -> 3 others      the state of a member has changed             name, boot, address, tags, incarnation, status;
                                                                                    by: its author; replaces: the overridden boot ID
    Cell         any -> 3 others      the store has changed                         see store.py
    Heartbeat    any -> 3 others      every second, if the phi option is set        name, boot; number: the count of heartbeats sent
    Sync         node -> any other    on joining, on a hash mismatch, every 30 s    all claims; digest and hashes of the store;
                                                                                    is_answer
    Delta        either -> the other  after a Sync                                  the cells that the receiver is missing; reached:
                                                                                    its digest after merging them
    Look         anyone -> member     to list the members without joining           -; the response is a Sync with only claims

Claims and Cells are piggybacked on the next outgoing packet, and each is retransmitted a limited number of times. A Sync is sent over a
stream and repairs any update that was missed.

Of two Claims about a member, the greater one wins: alive(i) < suspect(i) < dead(i) < left(i) < alive(i + 1). Only the member itself can
claim to be alive, so a suspected member that is still running refutes the suspicion with a higher incarnation. A member is declared dead
only after it has had time to do so, and that time shrinks as more members confirm the suspicion. A node that misses responses which others
receive first doubts its own health and extends its timeouts (suspicion.py).
"""

from quorate.protocols.gossip.membership import Event, GossipOptions, NameTaken, PeerChanged, PeerDied, PeerJoined, PeerLeft
from quorate.protocols.gossip.messages import Claim, Packet, Peer, Status
from quorate.protocols.gossip.node import TICK_MS, Effects, GossipNode, Send
from quorate.protocols.gossip.store import Cell, GossipStore, Kind

__all__ = [
    "TICK_MS",
    "Cell",
    "Claim",
    "Effects",
    "Event",
    "GossipNode",
    "GossipOptions",
    "GossipStore",
    "Kind",
    "NameTaken",
    "Packet",
    "Peer",
    "PeerChanged",
    "PeerDied",
    "PeerJoined",
    "PeerLeft",
    "Send",
    "Status",
]
