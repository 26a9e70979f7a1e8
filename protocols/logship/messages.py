"""The messages of log shipping and the numbering of generations. Log shipping uses the wire tags 250 to 299. A tag is never reused."""

from quorate.protocols.core import NUMBER_MAX, Message, NodeId, UrgentMessage, message

GENERATION_STEP = 1000
"""The multiplier in a generation number, which is the number of promotions * `GENERATION_STEP` + the primary's member ID.

For example, 2003 is the second generation, with node 3 as its primary. If two operators promote two nodes at the same time, they create two
different generations, and one of them is higher.
"""
assert NUMBER_MAX < GENERATION_STEP


def next_generation(known: int, number: int) -> int:
    """Returns the generation that a member starts when it is promoted. `number` is the member's ID, and `known` is the newest generation
    that it has seen.
    """
    return (known // GENERATION_STEP + 1) * GENERATION_STEP + number


@message(250)
class Tenure(Message):
    """The hard state of a node. It stores the newest known generation and the name of that generation's primary, which is "" if the primary
    is unknown.

    On a primary that has handed over, `heir` is the name of its successor.
    """

    generation: int
    primary: NodeId
    heir: NodeId


@message(251)
class Ship(Message):
    """Carries the commit index and the encoded entries that follow (`previous_index`, `previous_term`). The entries are already durable on
    the primary.
    """

    generation: int
    previous_index: int
    previous_term: int
    commit: int
    round: int
    entries: bytes


@message(252)
class Shipped(UrgentMessage):
    """Acknowledges that the replica's log is durable and matches the primary's log up to `match`. `round` is the latest heartbeat round
    that the replica has seen.
    """

    generation: int
    match: int
    round: int


@message(253)
class Mismatch(Message):
    """Reports that the replica's log does not match at `previous_index`. `round` is the latest heartbeat round that the replica has seen.

    If `index` is at most `previous_index`, then `term` is the replica's generation at that position and `index` is the first index of that
    generation. If the replica's log is shorter, `term` is 0 and `index` marks the end of the log. If `index` is above `previous_index`, the
    replica's log begins at `index`, after an entry of generation `term`, and earlier entries cannot be compared.
    """

    generation: int
    previous_index: int
    term: int
    index: int
    round: int


@message(254)
class Heartbeat(Message):
    """The primary's heartbeat. `commit` never exceeds what the receiver has acknowledged, so the receiver can adopt it without checking its
    log.

    It is not urgent. No election depends on it, and a replica takes it as proof that all earlier entries have arrived.
    """

    generation: int
    commit: int
    round: int


@message(255)
class HeartbeatReply(UrgentMessage):
    """The reply to a heartbeat. `last` is the replica's last index, durable or not. The primary uses it only to detect lost entries."""

    generation: int
    round: int
    last: int


@message(256)
class StartOver(Message):
    """Tells a replica to discard its log and state. The replica's snapshot ends at (`index`, `term`), and the primary's log will never
    contain that entry.
    """

    generation: int
    index: int
    term: int


@message(257)
class TakeOver(Message):
    """Tells the successor to start the next generation. The sender has stepped down permanently.

    The sender's log ended at (index, term), and the successor has acknowledged all of it.
    """

    generation: int
    index: int
    term: int
