"""Finds the valid batches of a damaged log, including those after the damage. Only `quorate recover` uses them, never a node.

Invariant: every batch that is returned has a valid checksum, and the batches of a chain were written one directly after another.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from quorate.cluster.storage.errors import DamagedLog, NewerFormat
from quorate.cluster.storage.files import read_file
from quorate.cluster.storage.segments import HEADER, HEADER_BYTES, SegmentHeader, Segments
from quorate.cluster.storage.wal import BATCH_HEADER, HEAD, MARKER, batch_checksum


@dataclass(slots=True)
class Chain:
    """The bodies of consecutive batches, and the sequence number and checksum of the last batch."""

    bodies: list[memoryview]
    last: int
    checksum: int


class _Batch(NamedTuple):
    sequence: int
    seed: int
    checksum: int
    body: memoryview


def salvage_log(segments: Segments, reached_sequence: int, known_salt: int | None) -> list[Chain]:
    """Returns the unbroken chains of batches, oldest first.

    If the directory has leftover segments of an earlier log, the log that ends closest to `reached_sequence` is used.
    """
    contents = [read_file(segments.files, segments.path(number)) for number in segments.numbers()]
    salts = [] if known_salt is None else [known_salt]
    for data in contents:
        if len(data) >= HEADER_BYTES:
            _, _, _, salt, *_ = HEADER.unpack_from(data)  # The salt of a corrupt header is tried too, because the batches verify it.
            salts.append(salt)
    logs = [chains for salt in dict.fromkeys(salts) if (chains := _chains(contents, salt))]
    return min(logs, key=lambda chains: abs(chains[-1].last - reached_sequence), default=[])


def _chains(contents: list[bytes], salt: int) -> list[Chain]:
    chains: list[Chain] = []
    for batch in (batch for data in contents for batch in _batches(data, salt)):
        if not chains or (batch.sequence, batch.seed) != (chains[-1].last + 1, chains[-1].checksum):
            chains.append(Chain([], 0, 0))
        chains[-1].bodies.append(batch.body)
        chains[-1].last, chains[-1].checksum = batch.sequence, batch.checksum
    return chains


def _batches(data: bytes, salt: int) -> Iterator[_Batch]:
    """Yields the batches of a segment, without the older batches that remain in a recycled file."""
    first, view, offset = 1, memoryview(data), HEADER_BYTES
    with suppress(DamagedLog, NewerFormat):
        first = SegmentHeader.decode(data[:HEADER_BYTES], "").first
    while 0 <= (offset := data.find(MARKER, offset)) <= len(data) - BATCH_HEADER.size:
        _, length, sequence, seed, checksum = BATCH_HEADER.unpack_from(data, offset)
        body = view[offset + BATCH_HEADER.size :][:length]
        if sequence >= first and len(body) == length and batch_checksum(data[offset : offset + HEAD.size], body, salt) == checksum:
            yield _Batch(sequence, seed, checksum, body)
            first, offset = sequence + 1, offset + BATCH_HEADER.size + length
        else:
            offset += 1
