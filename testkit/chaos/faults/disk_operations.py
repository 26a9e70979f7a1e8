"""The operations with which faults damage, copy and replace a data directory. `disks` runs them where the directory is.

On Compose, the source of this module is the program of a temporary container, whose image may be older than this file. The module
therefore imports little from Quorate besides the storage formats. Copies are kept beside the data directory, and are named after the
fault's ID, so that the watchdog can delete them.
"""

import json
import os
import select
import shutil
import sys
from collections.abc import Callable
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple
lazy import fcntl

from quorate.clock import monotonic, sleep_blocking
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage.segments import HEADER_BYTES, PREFIX, SUFFIX, SegmentHeader
from quorate.cluster.storage.snapshots import SNAPSHOT
from quorate.cluster.storage.wal import BATCH_HEADER, MARKER, aligned

BITS = 8
REPLACE_S = 30.0
"""How long a node is given to replace a damaged snapshot."""
POLL_S = 0.1
LOCK = "lock"
"""The file that a running node keeps locked."""


class Disk(NamedTuple):
    """A node's data directory, and the fault that acts on it."""

    data: Path
    fault_id: str
    seed: int
    is_wanted: Callable[[], bool]
    """Returns False once an operation that waits should give up."""

    @property
    def copy(self) -> Path:
        return self.data.with_name(f"{self.fault_id}.copy.d") / "data"


class Impossible(Exception):
    """The directory does not allow the operation, and is unchanged."""


def wipe(disk: Disk) -> str:
    """Deletes the data of a stopped node. The files are first moved away, because a partly deleted directory would be corrupt."""
    leaving = disk.data.with_name(f"{disk.data.name}.leaving")
    shutil.rmtree(leaving, ignore_errors=True)
    _move(disk.data, leaving)
    shutil.rmtree(leaving, ignore_errors=True)
    return ""


def set_aside(disk: Disk) -> str:
    """Moves the data of a stopped node to the first unused `data.damaged.N`."""
    candidates = (disk.data.with_name(f"data.damaged.{number}") for number in count(1))
    _move(disk.data, next(path for path in candidates if not path.exists()))
    return ""


def copy(disk: Disk) -> str:
    """Copies the data of a stopped node, and returns the path of the copy."""
    return str(shutil.copytree(disk.data, disk.copy))


def roll_back(disk: Disk) -> str:
    """Replaces the data of a stopped node with its copy."""
    if not disk.copy.is_dir():
        raise Impossible(f"cannot roll back {disk.data}, because its copy has been deleted")
    wipe(disk)
    _move(disk.copy, disk.data)
    return ""


def delete_copy(disk: Disk) -> str:
    shutil.rmtree(disk.copy.parent, ignore_errors=True)
    return ""


def _move(source: Path, destination: Path) -> None:
    """Renames a directory, if it exists. A link to a volume cannot be renamed, so its files are moved one by one."""
    if source.is_symlink() or destination.is_symlink():
        destination.mkdir(exist_ok=True)
        for path in source.iterdir():
            if path.name != LOCK:
                shutil.move(path, destination)
    elif source.exists():
        source.rename(destination)


def damage_snapshot(disk: Disk) -> str:
    """Flips a bit in the newest snapshot of a running node until the node replaces the file, and describes the outcome."""
    paths = (disk.data / "snapshots" / DEFAULT_GROUP).glob(f"*{SNAPSHOT}")
    try:
        path = max(paths, key=lambda path: int(path.name.partition("-")[0], 16))  # A name starts with the snapshot's index.
        file = path.open("r+b", buffering=0)
    except ValueError, FileNotFoundError:
        raise Impossible(f"{disk.data} has no snapshot") from None
    with file:
        position = file.seek(Random(disk.seed).randrange(file.seek(0, os.SEEK_END)))
        original = file.read(1)
        try:
            file.seek(position)
            file.write(bytes([original[0] ^ 1]))
            deadline = monotonic() + REPLACE_S
            while (exists := os.fstat(file.fileno()).st_nlink) and monotonic() < deadline and disk.is_wanted():
                sleep_blocking(POLL_S)
            return f"{'has not replaced' if exists else 'replaced'} {path}, which was damaged at byte {position}"
        finally:
            file.seek(position)
            file.write(original)


def flip_bit(disk: Disk) -> str:
    """Flips one bit in the log of a stopped node, and returns the location as "FILE at byte N".

    The bit is never in the last batch, because recovery would mistake the damage for a torn write and truncate that batch. Recovery must
    detect corruption in any other batch, because a valid batch follows the damaged one.
    """
    data, rng = disk.data, Random(disk.seed)
    bodies = [(path, start, length) for path in sorted((data / "wal").glob(f"{PREFIX}*{SUFFIX}")) for start, length in _batch_bodies(path)]
    if len(bodies) < 2:
        raise Impossible(f"{data}: cannot corrupt the middle of the log, because the log is too short; write some data first")
    path, start, length = rng.choice(bodies[:-1])
    position = start + rng.randrange(length)
    with path.open("r+b") as file:
        file.seek(position)
        (byte,) = file.read(1)
        file.seek(position)
        file.write(bytes((byte ^ 1 << rng.randrange(BITS),)))
    return f"{path} at byte {position}"


def shorten_log(disk: Disk) -> str:
    """Truncates the newest log file of a stopped node inside its written part, and returns the location as "FILE at byte N"."""
    data, rng = disk.data, Random(disk.seed)
    if (path := max((data / "wal").glob(f"{PREFIX}*{SUFFIX}"), default=None)) is None:
        raise Impossible(f"{data}: cannot shorten the log, because the node has not created one yet")
    size = rng.randrange(max((start + length for start, length in _batch_bodies(path)), default=HEADER_BYTES))
    with path.open("r+b") as file:
        file.truncate(size)
    return f"{path} at byte {size}"


def _batch_bodies(path: Path) -> list[tuple[int, int]]:
    """Returns the (start, length) of each batch body in a segment."""
    content = path.read_bytes()
    sequence = SegmentHeader.decode(content[:HEADER_BYTES], str(path)).first
    found: list[tuple[int, int]] = []
    offset = HEADER_BYTES
    while offset + BATCH_HEADER.size <= len(content):
        marker, length, number, _, _ = BATCH_HEADER.unpack_from(content, offset)
        start = offset + BATCH_HEADER.size
        # Stale batches in a recycled segment have lower sequence numbers.
        if marker != MARKER or number != sequence or start + length > len(content):
            break
        if length:
            found.append((start, length))
        sequence += 1
        offset = aligned(start + length)
    return found


def _main(name: str, fault_id: str, seed: str) -> None:
    """Runs one operation in a container and prints its outcome. The end of standard input makes an operation stop waiting."""
    assert sys.platform == "linux"
    disk = Disk(Path(os.environ["QUORATE_DATA"]), fault_id, int(seed), lambda: not select.select([sys.stdin], [], [], 0)[0])
    operation = globals()[name]
    try:
        if operation not in (damage_snapshot, delete_copy) and disk.data.exists():
            # Docker can start the node at any time. The lock is held until this process exits.
            fcntl.flock(os.open(disk.data / LOCK, os.O_RDWR | os.O_CREAT, 0o644), fcntl.LOCK_EX | fcntl.LOCK_NB)
        outcome = {"result": operation(disk)}
    except BlockingIOError:
        outcome = {"refusal": f"{disk.data} is in use, because another program has started the node"}
    except Impossible as error:
        outcome = {"refusal": str(error)}
    sys.stdout.write(f"{json.dumps(outcome)}\n")


if __name__ == "__main__":
    _main(*sys.argv[1:])
