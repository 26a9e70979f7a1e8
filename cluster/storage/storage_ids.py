"""Storage ids, each of which names one history of a data directory. Votes and acknowledgements count only for the id that made them.

    RANDOM                      a directory that started empty
    RANDOM+UNIX_MS@BACKUP       a directory that was restored from a backup; BACKUP ends with /ORIGIN (cluster/founding.py)
    RANDOM~GENERATION~ORIGINAL  a directory that started again after it had lost writes, where ORIGINAL is its first RANDOM

A configuration appends `RETIRED` to the id of a member whose successor is about to take its place.
"""

import re
from random import Random
from typing import NamedTuple

from quorate.protocols.core.values import RETIRED

BACKUP_SEPARATOR = "@"
"""This separator precedes the identifier of the backup that the disk was restored from."""
START_TIME_SEPARATOR = "+"
"""This separator precedes the Unix time of a restored node's first start, in milliseconds."""

_DESCENT = re.compile(r"(?:\w+~(\d{1,9})~)?(\w*)")


class Descent(NamedTuple):
    """The first storage id of a directory, and the number of times that the directory has started again."""

    original: str
    generation: int
    is_retired: bool


def descent_of(storage: str) -> Descent:
    found = _DESCENT.match(storage)
    assert found is not None, storage
    return Descent(found[2], int(found[1] or 0), storage.endswith(RETIRED))


def new_storage_id(rng: Random) -> str:
    return rng.randbytes(16).hex()


def successor_of(storage: str, rng: Random) -> str:
    descent = descent_of(storage)
    return f"{new_storage_id(rng)}~{descent.generation + 1}~{descent.original}"


def supersedes(storage: str, other: str) -> bool:
    """Returns True if `storage` is a later id of the same directory as `other`."""
    later, earlier = descent_of(storage), descent_of(other)
    return later.original == earlier.original and later > earlier


def is_former(storage: str, recorded: str) -> bool:
    """Returns True if the directory has been rebuilt under the id `recorded`, so that `storage` can never be accepted."""
    return storage != recorded and descent_of(storage).original == descent_of(recorded).original and not supersedes(storage, recorded)


def first_start_unix_ms(storage: str) -> int | None:
    """Returns the time at which a restored node was first started, or None if its storage id contains no time."""
    unix_ms = storage.partition(BACKUP_SEPARATOR)[0].partition(START_TIME_SEPARATOR)[2]
    return int(unix_ms) if unix_ms.isdecimal() else None
