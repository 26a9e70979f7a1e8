"""The hard state of Fast Paxos, and its messages in addition to those of Multi-Paxos. It owns tags 200 to 249. A tag is never reused.

See Lamport, "Fast Paxos" (2006), section 2. A fast round is identified by its ballot and its stage (see the package docstring).
"""

from quorate.protocols.core import Message, message


@message(200)
class FastPromised(Message):
    """The hard state. `ballot`, `chosen` and `number` are as in Multi-Paxos.

    In this ballot, the acceptor casts no vote in a fast round below `stage`. After a restart, it casts none in `stage` either.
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
    """A proposer's packed values, with slot numbers of zero, for the fast round that Any(ballot, stage, first, through) started."""

    ballot: int
    stage: int
    first: int
    through: int
    values: bytes


@message(203)
class Voted(Message):
    """Phase 2b of a fast round: the origins that the sender has durably voted for in the slots from `first` on.

    Zero means that the sender has not voted in that slot, and will not do so in this round.
    """

    ballot: int
    stage: int
    first: int
    origins: tuple[int, ...]


@message(204)
class Close(Message):
    """Phase 1a of the round after a fast round. The receiver stops voting in the fast round and reports its votes from slot `first` on."""

    ballot: int
    stage: int
    first: int


@message(205)
class Closed(Message):
    """Phase 1b: the sender has stopped voting in the round, and reports its packed votes for the slots `first` to `through`.

    Its votes extend to slot `last`. The coordinator must request those above `through` separately.
    """

    ballot: int
    stage: int
    first: int
    through: int
    last: int
    votes: bytes


@message(206)
class FastHeartbeatReply(Message):
    """The `HeartbeatReply` of Multi-Paxos, plus the highest slot (`tail`) in which the sender has voted in the fast round `stage`.

    Any slot up to `tail` may have been chosen without the leader's knowledge.
    """

    ballot: int
    round: int
    last: int
    known: int
    stage: int
    tail: int
