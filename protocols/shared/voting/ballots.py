"""The hard state and the messages of elections, with tags 1 to 5.

See Ongaro & Ousterhout 2014, figure 2, and Ongaro's thesis, sections 4.2.3 and 9.6 (pre-vote). KIP-595 and KIP-996 define the same four
messages with the same rules, so KRaft uses these too, with epochs as terms and end offsets as last indexes.
"""

from quorate.protocols.core import Message, NodeId, UrgentMessage, message


@message(1)
class HardState(Message):
    """The term and vote, which must be durable before any response in this term is sent. `vote` is "" until the node has voted."""

    term: int
    vote: NodeId


@message(2)
class PreVote(UrgentMessage):
    """Asks whether the receiver would vote for the sender in term + 1. It changes no state and commits the receiver to nothing."""

    term: int
    last_index: int
    last_term: int
    priority: int


@message(3)
class PreVoteReply(UrgentMessage):
    """The response to `PreVote`. `asked` is the term of the request, and `term` is the responder's own term."""

    term: int
    asked: int
    granted: bool


@message(4)
class Vote(UrgentMessage):
    """A request for a vote in `term`. `hand_over` is True if the leader has dropped its lease and asked the sender to take over."""

    term: int
    last_index: int
    last_term: int
    hand_over: bool


@message(5)
class VoteReply(UrgentMessage):
    term: int
    granted: bool
