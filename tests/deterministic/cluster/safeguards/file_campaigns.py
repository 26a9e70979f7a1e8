"""The file of a backup while writing it fails, and the backup of a disk whose log has gaps. Both on real files, without a cluster."""

import asyncio
import os
from contextlib import suppress
from errno import ENOSPC
from io import BytesIO
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from pytest import MonkeyPatch

from quorate.cluster.backup import files
from quorate.cluster.backup.disk import take_from_disk
from quorate.cluster.replicated_log import DEFAULT_GROUP
from tests.deterministic.cluster.safeguards.backup_campaigns import group_in
from tests.support.cluster.backup.log_entries import put, vote
from tests.support.cluster.safeguards.campaign import Violation

OTHER = b"of another program"


def only_whole_files_get_their_name(seed: int) -> None:
    """At a step that the seed chooses the disk is full, or another program takes the name."""
    rng, synced, fsync = Random(f"{seed}/files"), set(), os.fsync
    with TemporaryDirectory() as folder, MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", lambda descriptor: (synced.add(_version(os.fstat(descriptor))), fsync(descriptor)))
        for number in range(20):
            path, pieces = Path(folder, str(number)), [rng.randbytes(rng.randint(1, 20_000)) for _ in range(4)]
            trouble, step = rng.choice(("none", "full", "name taken")), rng.randrange(len(pieces))
            synced.clear()
            with suppress(OSError), files.new_file(path) as file:
                for at, piece in enumerate(pieces):
                    if (trouble, at) == ("full", step):
                        raise OSError(ENOSPC, "No space left on device")
                    if (trouble, at) == ("name taken", step):
                        path.write_bytes(OTHER)
                    file.write(piece)
            found = path.read_bytes() if path.exists() else None
            if found != {"none": b"".join(pieces), "full": None, "name taken": OTHER}[trouble]:
                raise Violation(f"{'file replaced' if trouble == 'name taken' else 'partial backup published'}: at step {step}")
            if trouble == "none" and _version(path.stat()) not in synced:
                raise Violation("backup not synced")
            if trouble == "none" and path.stat().st_mode & 0o077:
                raise Violation(f"backup readable by others: {path.stat().st_mode:o}")


def logs_count_up_to_their_first_gap(seed: int) -> None:
    """Each slot is one write, so the revision counts the slots that were applied."""
    rng = Random(f"{seed}/gaps")
    slots = sorted(rng.sample(range(1, 20), 15))
    before_gap = sum(slot == place for place, slot in enumerate(slots, 1))
    with TemporaryDirectory() as folder:
        asyncio.run(vote(Path(folder), "multipaxos", *map(put, slots)))
        take_from_disk(folder, (backup := BytesIO()).write, None, taken_unix_ms=0)
    if (applied := group_in(backup.getvalue(), DEFAULT_GROUP).revision) != before_gap:
        raise Violation(f"applied after a gap: {applied} of the slots {slots}")


def _version(found: os.stat_result) -> tuple[int, int]:
    return found.st_ino, found.st_size
