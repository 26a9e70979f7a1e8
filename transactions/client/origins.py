"""Derives the service that a function belongs to, for programs that do not name their service.

Invariant: the result is the same in all processes and releases of a service, however the program is started.
"""

import inspect
import re
import sys
from functools import partial
from pathlib import Path
from typing import NamedTuple

from quorate.transactions.owners import as_owner

COMMON_PACKAGES = ("app", "src")
"""The package names that say nothing about the service."""
RELEASE_DIRECTORY = re.compile(r".*\d.*|releases?|current|blue|green|src")
"""Matches the names of directories that belong to one release or checkout, such as "v2" or "20260102", rather than to the project."""


class Origin(NamedTuple):
    package: str
    """The top-level package or module that defines the function. For a script, it is the file's name without its suffix."""
    project: str
    """The name of the directory that contains the package, or an empty string if the package's name is distinctive."""

    def __str__(self) -> str:
        return f"{self.project}/{self.package}" if self.project else self.package


def origin_of(function: object) -> Origin:
    """Returns the origin of a function, a `functools.partial` or another object."""
    while isinstance(function, partial):
        function = function.func
    module = sys.modules.get(getattr(function, "__module__", None) or "")
    file = getattr(module, "__file__", None)
    if module is None or file is None:
        return Origin(as_owner(getattr(module, "__name__", "__main__")), "")
    path = Path(file).absolute()
    parts = (module.__spec__.name if module.__spec__ is not None else inspect.getmodulename(path) or path.name).split(".")
    depth = len(parts) - (path.stem != "__init__")
    if depth and parts[0] not in COMMON_PACKAGES:
        return Origin(as_owner(parts[0]), "")
    directories = [directory.name for directory in path.parents[depth:]]
    return Origin(as_owner(parts[0]), as_owner(next((name for name in directories if not RELEASE_DIRECTORY.fullmatch(name)), "")))
