"""The order in quarantine.json, which tells the next start that a data directory must not be used as it is.

Invariant: only an order with a successor moves any files, and a node writes one only after a leader has confirmed its rebuild. Setting the
files aside can be repeated after a crash at any step.
"""

import os
from collections.abc import Mapping
from itertools import count
from typing import NamedTuple

from quorate.cluster.storage.files import Files, make_directory, read_file, replace_file
from quorate.cluster.storage.storage_ids import descent_of

ONCE, LASTING = "once", "lasting"
DISCARDED_ENTRIES = ("wal", "snapshots", "state.json", "clean.json", "bootstrap.json", "groups.json", "restored.backup")
"""The entries that belong to one storage id."""


class QuarantineOrder(NamedTuple):
    """The fields of quarantine.json. Without a successor or a suspension, the directory cannot be opened."""

    reason: str
    cluster_id: str
    storage: str
    """The storage id that the order is about. Earlier releases omit it."""
    suspension: str = ""
    """`ONCE` if the next run is suspended, or `LASTING` if every run is."""
    successor: str = ""
    """The storage id with which the directory starts again."""
    aside: str = ""
    """The name of the directory in damaged/ that receives the files. Earlier releases use the generation of the successor."""

    @staticmethod
    def decode(fields: Mapping[str, object]) -> QuarantineOrder:
        return QuarantineOrder(*(str(fields.get(name, "")) for name in QuarantineOrder._fields))

    def applies_to(self, storage: str) -> bool:
        """Returns False if the order has been carried out, or if an earlier copy of the directory has left it behind."""
        return self.storage in ("", storage) and self.successor != storage

    def set_aside(self, files: Files, path: str) -> None:
        """Moves the files of the data directory at `path` into a data directory of their own."""
        aside = os.path.join(damaged_path(path), self.aside or str(descent_of(self.successor).generation))
        make_directory(files, aside)
        for name in ("identity.json", "high-water"):
            if files.exists(old := os.path.join(path, name)):
                replace_file(files, os.path.join(aside, name), read_file(files, old))
        for name in DISCARDED_ENTRIES:
            if files.exists(old := os.path.join(path, name)):
                files.move(old, os.path.join(aside, name))


def damaged_path(path: str) -> str:
    return os.path.join(path, "damaged")


def unused_aside(files: Files, path: str) -> str:
    return next(name for name in map(str, count(1)) if not files.exists(os.path.join(damaged_path(path), name)))
