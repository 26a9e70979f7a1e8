"""The hard state of Fast Paxos, and the messages that it adds to Multi-Paxos. Fast Paxos uses the wire tags 200 to 249. A tag is never
reused.

See Lamport, "Fast Paxos" (2006), section 2. A fast round is identified by its `ballot` and its `stage`, which is the number of the round
within the ballot.
"""

from quorate.protocols.core import Message, UrgentMessage, message


@message(200)
class FastPromised(Message):
    """The hard state. `ballot`, `chosen` and `number` are as in Multi-Paxos.

    In this ballot, the acceptor casts no vote in any fast round whose number is below `stage`. After a restart, it does not vote in round
    `stage` either.
    """

    ballot: int
    chosen: int
    number: int
    stage: int


@message(201)
class Any(Message):
    """Phase 2a of a fast round: acceptors may vote for any values in the slots `first` to `through`, in order of arrival.

    If `through` is less than `first`, there is no fast round, and values are sent to the leader.
    """

    ballot: int
    stage: int
    first: int
    through: int


@message(202)
class Values(Message):
    """Carries the encoded values that a proposer submits in a fast round. The values have no slots yet. The other fields are copied from
    the `Any` message that started the round.
    """

    ballot: int
    stage: int
    first: int
    through: int
    values: bytes


@message(203)
class Voted(UrgentMessage):
    """Phase 2b of a fast round. It lists the sender's durable votes as one value ID per slot, starting at slot `first`.

    An ID of 0 means that the sender has not voted in that slot, and will not do so in this round.
    """

    ballot: int
    stage: int
    first: int
    origins: tuple[int, ...]


@message(204)
class Close(Message):
    """Phase 1a of the round that follows a fast round. The receiver stops voting in the fast round and reports its votes from slot `first`
    on.
    """

    ballot: int
    stage: int
    first: int


@message(205)
class Closed(Message):
    """Phase 1b: the sender has stopped voting in the round, and reports its encoded votes for the slots `first` to `through`.

    The sender's highest vote is in slot `last`. The coordinator must request the votes above `through` separately.
    """

    ballot: int
    stage: int
    first: int
    through: int
    last: int
    votes: bytes


@message(206)
class FastHeartbeatReply(UrgentMessage):
    """A heartbeat reply that has the fields of `HeartbeatReply` in Multi-Paxos and two more. `stage` is the number of a fast round, and
    `tail` is the highest slot in which the sender has voted in that round.

    Any slot up to `tail` may have been decided without the leader's knowledge.
    """

    ballot: int
    round: int
    last: int
    known: int
    stage: int
    tail: int
