"""The encoding of a write batch: consecutive writes of one client session that share a frame, a log entry and a response.

A batch is only a shorter form of its writes. Each write keeps its own sequence number and request ID, and applying a batch has the same
effect as applying its writes one after another. A write can therefore be retried on its own after it was first sent in a batch.

A client sends `propose_batch(group, batch)` with the request ID n, and reserves the IDs n + 1, n + 2, ... for the writes. The node responds
to request n in one of three ways:

- With the encoded results of all writes (see `encode_results`).
- With an error, which applies to all writes.
- With nil. Each write then gets a response of its own, as if the client had sent it with `propose`.

A merged entry is the counterpart of a batch for single writes of any sessions. Only a node creates one, so clients never see it.
"""

from collections.abc import Callable, Iterator
from struct import Struct, error
from typing import Any, Final, NamedTuple

from msgpack import Packer, UnpackException, unpackb

from quorate.errors import BadRequest
from quorate.protocols.shared.sessions import in_session

BATCH: Final = 8
"""The type code of a batch in the log. It continues the numbering in sessions.py and replica/group_machine.py."""
BATCH_COMMANDS_VERSION: Final = 3
"""The command version from which a log may contain batches."""
MERGED: Final = 9
"""The type code of a merged entry in the log."""
MERGED_COMMANDS_VERSION: Final = 4
"""The command version from which a log may contain merged entries."""

WRITE_COUNT_MAX: Final = 32
"""The maximum number of writes of any kind in a batch, which bounds the time for which its entry holds up the log."""
LONG_COUNT_MAX, LONG_PUT_BYTES_MAX = 128, 1 << 10
"""A long batch continues with plain puts of at most this size, up to this number of writes. Applying them takes about a millisecond."""
LONG_COMMANDS_VERSION: Final = 5
"""The command version from which a log may contain long batches."""
BATCHED_BYTES_MAX: Final = 16 << 10
"""The maximum size of a command in a batch. The cost of a larger command depends mostly on its size, so batching would not reduce it."""

_HEADER: Final = Struct("<BQQQ")
_SEQUENCE_MAX: Final = (1 << 64) - 1
_pack: Callable[[object], bytes] = Packer(autoreset=True).pack


class Batch(NamedTuple):
    """A decoded batch. Its commands have the sequence numbers `first_sequence`, `first_sequence + 1` and so on."""

    session: int
    first_sequence: int
    low_water: int
    commands: list[bytes]

    def envelopes(self) -> Iterator[bytes]:
        """Yields each write in the form in which it would be proposed on its own."""
        for sequence, command in enumerate(self.commands, self.first_sequence):
            yield in_session(self.session, sequence, self.low_water, command)


def encode_batch(session: int, first_sequence: int, low_water: int, commands: list[bytes]) -> bytes:
    return _HEADER.pack(BATCH, session, first_sequence, low_water) + _pack(commands)


def decode_batch(data: bytes) -> Batch:
    """Decodes a batch. Raises `BadRequest` if the batch is malformed."""
    try:
        kind, session, first_sequence, low_water = _HEADER.unpack_from(data)
        commands = unpackb(data[_HEADER.size :], max_array_len=LONG_COUNT_MAX, max_map_len=0, max_bin_len=BATCHED_BYTES_MAX)
    except (error, ValueError, UnpackException) as problem:
        raise BadRequest(f"a batch must contain 1 to {LONG_COUNT_MAX} commands of at most {BATCHED_BYTES_MAX} bytes: {problem}") from None
    if kind != BATCH or type(commands) is not list or set(map(type, commands)) != {bytes}:
        raise BadRequest(f"a batch must have the type code {BATCH} and contain a list of commands, got {data[:40]!r}")
    if len(commands) > WRITE_COUNT_MAX and (size := max(map(len, commands[WRITE_COUNT_MAX:]))) > LONG_PUT_BYTES_MAX:
        raise BadRequest(f"a batch's commands after the first {WRITE_COUNT_MAX} must be at most {LONG_PUT_BYTES_MAX} bytes, got {size}")
    first_max = _SEQUENCE_MAX - max(len(commands), WRITE_COUNT_MAX)
    if not low_water < first_sequence <= first_max:
        raise BadRequest(f"a batch's first sequence number must be from {low_water + 1} to {first_max}, got {first_sequence}")
    return Batch(session, first_sequence, low_water, commands)


def encode_merged(envelopes: list[bytes]) -> bytes:
    """Encodes the log entry for writes that each have their own session header."""
    return bytes((MERGED,)) + _pack(envelopes)


def decode_merged(data: bytes) -> list[bytes]:
    envelopes: list[bytes] = unpackb(data[1:])
    return envelopes


def encode_results(results: list[bytes]) -> bytes:
    """Encodes the results of a batch's writes, in order. Each result begins with its session status."""
    return _pack(results)


def decode_results(data: bytes) -> Any:
    """Returns the list of results. It is not validated, so the caller checks the type of each."""
    return unpackb(data)
