"""Prevents a node from starting with an empty data directory when its data is really in another directory.

This can happen if the `data` setting is a relative path or begins with `~`, because the directory then depends on the working directory or
the user. Before a node starts in an empty directory, it searches for existing data. It looks under the usual working directories, and in
the data directory that it last used with the same settings. The path of that last directory is recorded in the user's state directory. If
the node finds its data, it refuses to start. Otherwise it starts, and warns that it is creating a new directory.
"""

import json
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.inputs.files import expand_path, read_text

IDENTITY = "identity.json"
"""The file that exists in every data directory once the node has started or has been restored."""


def data_path(written: str | os.PathLike[str]) -> Path:
    """Returns the path with `~` expanded, unless the data is already in a directory that is literally named `~`.

    Raises `ValueError` if the home directory cannot be determined.
    """
    return expand_path(written, marker=IDENTITY)


def has_data(directory: Path) -> bool:
    return os.path.exists(directory / IDENTITY)


def unexpanded_problem(directory: Path) -> str:
    """Returns an error message if the path begins with an unexpanded variable or a quote, and an empty string otherwise."""
    if not re.match(r"""[$"']|%\w""", str(directory)):
        return ""
    return (
        f"data: {str(directory)!r:.100} begins with a variable or a quote, which would become part of the directory name; use the full path"
    )


def location_warning(directory: Path) -> str:
    """Returns the warning to log before a node opens `directory`, or an empty string if no warning is needed.

    `directory` must be a result of `data_path`.
    """
    if directory.is_absolute():
        return ""
    if not has_data(directory):
        return (
            f"creating the new, empty data directory {directory.absolute()}, because the path {str(directory)!r} is relative to "
            "the working directory; specify an absolute path to use the same data from any directory"
        )
    if directory.parts[:1] and directory.parts[0].startswith("~"):
        return (
            f"the data is in {directory.absolute()}, not in the home directory; specify this absolute path, or move the data to the "
            "home directory"
        )
    return ""


class DataLocation:
    """Checks and records which directory the `data` setting refers to.

    The `written` argument is the value of the setting before expansion. `file` is the configuration file that contains the setting, if
    known.
    """

    def __init__(self, config: NodeConfig, written: str, file: Path | None) -> None:
        self._config = config
        self._written = Path(written)
        self._file = file

    @property
    def is_absolute(self) -> bool:
        """False if the directory depends on the working directory or on the user who runs the node."""
        return self._written.is_absolute()

    def warning(self) -> str:
        """Returns the warning to log before the node opens its data directory, or an empty string if no warning is needed."""
        data = self._config.data
        if self.is_absolute or not data.is_absolute() or has_data(data):
            return location_warning(data)
        return f"creating the new, empty data directory {data}, because `~` is the home directory of the user who runs the node"

    def data_elsewhere(self) -> Path | None:
        """Returns the path of another directory that contains this node's data, or None if there is no such directory.

        Other directories are searched only if the configured directory has no data.
        """
        if self.is_absolute or has_data(self._config.data):
            return None
        return next(filter(self._is_own, self._candidates()), None)

    def check(self) -> None:
        """Raises ConfigError if the node would start empty even though it has data in another directory."""
        if found := self.data_elsewhere():
            raise ConfigError(
                f"data: {str(self._written)!r} resolves to {self._config.data.absolute()}, which has no data, but "
                f"{self._config.node} has data in {found}; set data = {json.dumps(str(found))}, or specify the empty directory "
                "by its absolute path to start without that data"
            )

    def record(self) -> None:
        """Records the resolved path of the data directory. Does nothing if the user has no writable state directory."""
        if not self.is_absolute:
            with suppress(OSError, RuntimeError):
                note = self._note()
                note.parent.mkdir(parents=True, exist_ok=True)
                note.write_bytes(os.fsencode(self._config.data.absolute()))

    def recorded(self) -> list[Path]:
        """Returns the directory that `record` has stored last, if there is one."""
        try:
            return [Path(os.fsdecode(self._note().read_bytes()))]
        except OSError, RuntimeError:
            return []

    def _note(self) -> Path:
        config = self._config
        owner = self._file.resolve() if self._file else (config.peer.listen, config.client.listen)
        key = ascii((config.cluster, config.node, str(self._written), str(owner)))
        state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state")
        return state / "quorate" / "data-locations" / sha256(key.encode()).hexdigest()[:32]

    def _candidates(self) -> Iterator[Path]:
        yield from self.recorded()
        bases = [*(self._file.resolve().parents if self._file else ()), Path(os.path.expanduser("~")), Path("/")]
        yield from (base / self._written for base in bases)

    def _is_own(self, directory: Path) -> bool:
        try:
            identity = json.loads(read_text(directory / IDENTITY))
        except OSError, ValueError:
            return False
        return isinstance(identity, dict) and (identity.get("cluster"), identity.get("node")) == (self._config.cluster, self._config.node)
