"""Gossip: who is there, without a leader (SWIM with Lifeguard), and a store that every node may write at any time.

Sources: Das, Gupta, Motivala, "SWIM" (2002); Dadgar, Phillips, Currey, "Lifeguard" (2018); van Renesse and others, "Efficient
Reconciliation and Flow Control for Anti-Entropy Protocols" (2008), which is Scuttlebutt; Shapiro and others, "Conflict-Free Replicated Data
Types" (2011). Constants and formulas are those of HashiCorp's memberlist, except where a comment says otherwise.

Messages (messages.py, store.py). All that answer another carry its number
    message      from -> to             when                                            carries
    Ping         a node -> a member     every second; by stream too, if no Ack comes    name of who is asked; root: hash of all it knows
    Ack          member -> who asked    at once                                         root: hash of all it knows
    PingRequest  a node -> three more   no Ack after half a second                      name and address of the silent member
    Nack         helper -> who asked    it gets no Ack either, but lives itself         -
    Claim        any -> three others    something about a member is news                name, boot, address, tags, incarnation, status;
                                                                                        by whom; replaces: the boot that it overrode
    Cell         any -> three others    something in the store is news                  see store.py
    Heartbeat    any -> three others    every second, with the option phi               name, boot, number: how many it has sent
    Sync         a node -> any other    it joins, something differs, every half minute  claims: all; digest and hashes of its store;
                                                                                        is_answer
    Delta        either -> the other    after a Sync                                    cells that the other lacks; reached: its digest
                                                                                        with them
    Look         anybody -> a member    to see who is there, without being a member     -; the answer is a Sync with claims alone

Claims and Cells ride on whatever packet leaves next, each a limited number of times. A Sync goes by stream and repairs what they missed.

The rules: of two Claims about a member the greater one counts: alive(i) < suspect(i) < dead(i) < left(i) < alive(i + 1). Only the member
itself makes an alive one, so if it is accused and lives, it answers with a higher incarnation, and the accusation is void. It is declared
dead only after a time in which it could have done so; the more members suspect it, the shorter that time. A node that misses answers which
others get doubts itself first, and waits longer (suspicion.py).
"""

from quorate.protocols.gossip.membership import Event, GossipOptions, NameTaken, PeerChanged, PeerDied, PeerJoined, PeerLeft
from quorate.protocols.gossip.messages import Claim, Packet, Peer, Status
from quorate.protocols.gossip.node import TICK_MS, Effects, GossipNode, Send
from quorate.protocols.gossip.store import Cell, Kind, Store

__all__ = [
    "TICK_MS",
    "Cell",
    "Claim",
    "Effects",
    "Event",
    "GossipNode",
    "GossipOptions",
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
    "Store",
]
