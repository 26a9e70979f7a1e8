"""The small JSON files of a data directory, which directory.py lists.

Each file is replaced atomically and carries a checksum, so that a flipped bit cannot change the node's identity.
"""

import json
import os
from collections.abc import Mapping
from threading import RLock
from zlib import crc32

from quorate.cluster.replicated_log import COMMANDS_VERSION, FORMATS
from quorate.cluster.storage.errors import DamagedDirectory, NewerFormat
from quorate.cluster.storage.files import Files, read_file, replace_file
from quorate.cluster.storage.verification import Steps
from quorate.protocols.core import Configuration

FORMAT = FORMATS[COMMANDS_VERSION].directory
"""The newest format version of the data directory.

- 1: The log has no command versions, and there is no groups.json. Such a directory is opened as it is and becomes format 2.
- 2 to 8: The files are the same, but each format allows a newer command version in the logs (`FORMATS`). A release that cannot read those
  commands therefore refuses to open the directory.
"""

METADATA_NAMES = ("identity.json", "state.json", "bootstrap.json", "groups.json")
"""The small files that a start depends on. A running node verifies them."""

Fields = Mapping[str, str | int | bool]


class MetadataFiles:
    """Reads and writes the JSON files of one directory, and remembers their contents so that a running node can repair them."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._stored: dict[str, Fields] = {}
        """The fields that this process last wrote to each file, or read from it when it started."""
        self.lock = RLock()

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)

    def write(self, name: str, fields: Fields) -> None:
        text = json.dumps({**fields, "crc32": _checksum(fields)}, indent=1)
        with self.lock:
            replace_file(self._files, self._path(name), text.encode() + b"\n")
            self._stored[name] = fields

    @property
    def names(self) -> list[str]:
        return [name for name in METADATA_NAMES if name in self._stored]

    def verify(self, name: str) -> Steps:
        """Checks that a metadata file still contains what this process stored."""
        with self.lock:
            if self.read(name) != self._stored[name]:
                raise DamagedDirectory(self._path(name), "the file was deleted or replaced")
        yield from ()

    def rewrite(self, name: str) -> None:
        """Replaces a metadata file with what this process stored."""
        with self.lock:
            self.write(name, self._stored[name])

    def read(self, name: str) -> Fields | None:
        """Returns the verified fields of a JSON file, or None if the file does not exist."""
        path = self._path(name)
        if not self._files.exists(path):
            return None
        try:
            fields = json.loads(read_file(self._files, path))
        except ValueError as problem:
            raise DamagedDirectory(path, f"not valid JSON: {problem}") from None
        if not isinstance(fields, dict):
            raise DamagedDirectory(path, "not a JSON object")
        version = fields.get("format", FORMAT)
        if isinstance(version, int) and version > FORMAT:
            raise NewerFormat(path, version, FORMAT)
        if fields.pop("crc32", None) != _checksum(fields):
            raise DamagedDirectory(path, "invalid checksum; the file is corrupt or was edited manually")
        self._stored.setdefault(name, fields)
        return fields


def _checksum(fields: Fields) -> int:
    return crc32(json.dumps(fields, sort_keys=True).encode())


def text_field(fields: Fields, name: str, path: str) -> str:
    value = fields.get(name)
    if not isinstance(value, str):
        raise DamagedDirectory(path, f"the field `{name}` is missing or is not a string")
    return value


def integer_field(fields: Fields, name: str, path: str) -> int:
    value = fields.get(name)
    if not isinstance(value, int):
        raise DamagedDirectory(path, f"the field `{name}` is missing or is not an integer")
    return value


def configuration_field(fields: Fields, name: str, path: str, index: int = 0) -> Configuration:
    try:
        return Configuration.decode(text_field(fields, name, path).encode(), index)
    except (ValueError, TypeError) as problem:
        raise DamagedDirectory(path, f"the field `{name}` does not contain a valid membership configuration: {problem}") from None
