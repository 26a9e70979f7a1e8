"""The messages and the hard state of Multi-Paxos, which uses the wire tags 150 to 199. A tag is never reused.

See Lamport, "Paxos Made Simple" (2001), section 3, which runs phase 1 for infinitely many instances at once.

A ballot is the pair (round, numeric ID of the owning node), packed into one integer that compares like the pair. No two nodes own the same
ballot.
"""

from quorate.protocols.core import NUMBER_MAX, Message, UrgentMessage, message

NUMBER_BITS = NUMBER_MAX.bit_length()


def next_ballot(seen: int, number: int) -> int:
    """Returns a ballot that is one round higher than the ballot in `seen`. `number` is the ID of the node that owns the new ballot."""
    return (((seen >> NUMBER_BITS) + 1) << NUMBER_BITS) | number


@message(150)
class Promised(Message):
    """The hard state, which must be durable before any response in this ballot is sent. The node never votes or promises below `ballot`.

    `chosen` is the saved commit index. With it, a restarted node does not depend on the acceptors of an obsolete configuration. `number` is
    the node's own member ID, or 0 while it is unknown. The node's name is not enough to identify it, because a configuration that the node
    has not seen yet might list that name with another disk.
    """

    ballot: int
    chosen: int
    number: int


@message(151)
class Ask(UrgentMessage):
    """A pre-vote, which asks whether the receiver would promise a higher ballot. It changes no state and commits the receiver to nothing.

    `asked` identifies the request, and `commit` is the sender's commit index.
    """

    asked: int
    commit: int


@message(152)
class AskReply(UrgentMessage):
    """The response to `Ask`. `ballot` is the ballot that the responder has promised, so the requester must use a higher one."""

    ballot: int
    asked: int
    granted: bool


@message(153)
class Prepare(UrgentMessage):
    """The phase 1a request for all slots from `first` on. `hand_over` is True if the leader has dropped its lease and asked the sender to
    take over.
    """

    ballot: int
    first: int
    hand_over: bool


@message(154)
class Promise(Message):
    """Phase 1b: carries the acceptor's commit index and its encoded votes for the slots `first` to `through`.

    The acceptor's highest vote is in slot `last`. The proposer must request the votes above `through` separately.
    """

    ballot: int
    first: int
    through: int
    last: int
    commit: int
    votes: bytes


@message(155)
class Preempted(UrgentMessage):
    """Rejects a ballot, because the sender has promised a higher one or has compacted the slots that the proposer is missing.

    `asked` is the rejected ballot, and `ballot` is the sender's promise.
    """

    ballot: int
    asked: int


@message(156)
class Accept(Message):
    """Phase 2a: asks the receiver to vote for the encoded values in this ballot. Each value has its own slot. The message also carries the
    commit index.
    """

    ballot: int
    commit: int
    round: int
    values: bytes


@message(157)
class Accepted(UrgentMessage):
    """Phase 2b: reports that each slot up to `upto` either has the sender's durable vote in this ballot or is known to be decided.

    `beyond` lists further ranges of slots with such a vote, as (first slot, last slot) pairs. `round` is the latest heartbeat round that
    the sender has seen.
    """

    ballot: int
    upto: int
    beyond: tuple[tuple[int, int], ...]
    round: int


@message(158, is_heartbeat=True)
class Heartbeat(Message):
    """The leader's heartbeat. `commit` never exceeds what the receiver has acknowledged, so the receiver can adopt it without checking its
    log.

    `number` is the receiver's member ID, taken from the configuration that lists the receiver with its current disk.
    """

    ballot: int
    commit: int
    round: int
    number: int


@message(159, is_heartbeat=True)
class HeartbeatReply(Message):
    """The reply to a heartbeat. `last` is the end of the sender's contiguous votes, whether or not they are durable.

    The leader uses `last` to detect lost accepts, and does not count it as a vote.

    `known` is the commit index that the sender would still know after a crash.
    """

    ballot: int
    round: int
    last: int
    known: int


@message(160)
class Chosen(UrgentMessage):
    """Announces that the acknowledged slots up to `index` are chosen. It has no reply, because the next heartbeat repeats the index."""

    ballot: int
    index: int


@message(161)
class TakeOver(UrgentMessage):
    """Tells the target of a leadership transfer to prepare its own ballot immediately."""

    ballot: int


@message(162)
class Reporting(UrgentMessage):
    """Tells the proposer of `ballot` that a `Promise` is on its way over a slow link. It exists since peer protocol 10."""

    ballot: int
