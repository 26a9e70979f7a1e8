"""Decodes the envelopes of log entries. An envelope is the header with which the session layer wraps a client's command.

The decoder follows the documented layout and is independent of protocols/shared/sessions, so that the checker shares no code with the
implementation that it checks.
"""

from dataclasses import dataclass
from struct import Struct

from quorate.protocols.shared import sessions

_COMMAND = Struct("<BQQQ")
_NAMED = Struct("<BQ")
_EXPIRE = Struct("<BQQ")


@dataclass(frozen=True, slots=True)
class Envelope:
    """The decoded session header of a log entry, with the command that it wraps.

    `kind` is a constant from protocols/shared/sessions. Fields that do not apply to that kind are 0.
    """

    kind: int
    session: int = 0
    sequence: int = 0
    low_water: int = 0
    last_index: int = 0
    command: bytes = b""


def read(data: bytes) -> Envelope | None:
    """Decodes the session header and the command in an entry's data. Returns None if `data` has no valid session header."""
    kind = data[0] if data else -1
    if kind == sessions.IN_SESSION and len(data) >= _COMMAND.size:
        _, session, sequence, low_water = _COMMAND.unpack_from(data)
        return Envelope(kind, session, sequence, low_water, command=data[_COMMAND.size :])
    if kind in (sessions.TOUCH, sessions.CLOSE) and len(data) == _NAMED.size:
        return Envelope(kind, _NAMED.unpack(data)[1])
    if kind == sessions.EXPIRE and len(data) == _EXPIRE.size:
        _, session, last_index = _EXPIRE.unpack(data)
        return Envelope(kind, session, last_index=last_index)
    if kind == sessions.PLAIN:
        return Envelope(kind, command=data[1:])
    return Envelope(kind) if kind == sessions.OPEN else None


def describe(data: bytes) -> str:
    """Formats a command for the trace, for example "s7/3 w x 5" (session 7, sequence number 3, command "w x 5").

    Data without a session header is shown unchanged if it is short, and as a byte count otherwise.
    """
    envelope = read(data)
    if envelope is None:
        return data.decode(errors="backslashreplace") if len(data) <= 24 else f"{len(data)} bytes"
    command = envelope.command.decode(errors="backslashreplace")
    match envelope.kind:
        case sessions.IN_SESSION:
            return f"s{envelope.session}/{envelope.sequence} {command}"
        case sessions.OPEN:
            return "opens a session"
        case sessions.TOUCH:
            return f"touches s{envelope.session}"
        case sessions.CLOSE:
            return f"closes s{envelope.session}"
        case sessions.EXPIRE:
            return f"expires s{envelope.session} unless used since {envelope.last_index}"
        case _:
            return command
