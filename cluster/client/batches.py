"""The writes that one session issues on a connection during one event loop iteration (see wire/batches.py)."""

from typing import Final, Protocol

from quorate.cluster.kv_api.codes import PUT
from quorate.cluster.wire.batches import encode_batch
from quorate.cluster.wire.dispatch import REQUEST, pack
from quorate.protocols.shared.sessions import in_session

PLAIN_PUT: Final = pack((PUT, b"", b""))[:2]
"""The start of a put without options, the only command that can make a batch long."""


class WritingSession(Protocol):
    """The part of a client session that a batch needs."""

    id: int
    low_water: int


class OpenBatch:
    """A batch that has not been sent yet. Its request ID is `id`, and its writes have the IDs that follow."""

    __slots__ = ("commands", "first_sequence", "group", "id", "session")

    def __init__(self, id: int, group: str, session: WritingSession, first_sequence: int) -> None:
        self.id = id
        self.group = group
        self.session = session
        self.first_sequence = first_sequence
        self.commands: list[bytes] = []

    def frame(self) -> bytes:
        """Returns the request that sends the writes. A single write is sent as an ordinary request."""
        # The mark is read now, so that it covers everything that was complete when the last write was issued. It can be beyond the first
        # write only if that write has been cancelled.
        session, first = self.session, self.first_sequence
        low_water = min(session.low_water, first - 1)
        if len(self.commands) == 1:
            return pack((REQUEST, self.id + 1, "propose", (self.group, in_session(session.id, first, low_water, self.commands[0]))))
        return pack((REQUEST, self.id, "propose_batch", (self.group, encode_batch(session.id, first, low_water, self.commands))))
