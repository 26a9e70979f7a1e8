"""Derives where a function's code is deployed, which identifies its service in programs that do not name one.

Invariant: the result is the same in all processes and releases of a service, however the program is started. In doubt, two origins differ,
because a branch without an owner only waits, whereas a wrong owner would report a compensation that has not happened.
"""

import inspect
import re
import sys
import tomllib
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from tokenize import TokenError
from zlib import crc32

from quorate.transactions.owners import as_owner

RELEASE = re.compile(
    r"""^\d+$ | ((^|[-_.@]) (
        (v\d|\d+\.\d|\d{4}) ([-_.+\dTZ]|a|b|rc|dev|post|alpha|beta)* | g?[\da-f]{7,} | (releases?|builds?)[-_]?\d*
        | current|blue|green|old|new
    )){1,2} $""",
    re.VERBOSE,
)
"""Matches the end of a file or directory name if it changes with each release: a version, a date, a commit hash, or a deployment slot."""
INSTALLED = ("site-packages", "dist-packages")
"""The directories in which a module's name alone identifies it."""


def origin_of(function: object, *, whole_package: bool = False) -> str:
    """Returns the path of the module that defines a function, such as "srv/orders/steps", or that of its top-level package.

    Containers tend to share one path, so the name of the enclosing project precedes it if there is one, as in "orders:app/steps".
    """
    is_configured = not inspect.isfunction(function) or "<locals>" in function.__qualname__
    while isinstance(function, partial):
        function = function.func
    name = getattr(function, "__module__", None) or "__main__"
    if (file := getattr(sys.modules.get(name), "__file__", None)) is None:
        return as_owner(name)
    path = Path(file).resolve()
    path = path.parent if path.stem == "__init__" else path.with_suffix("")
    while whole_package and path.with_name("__init__.py").exists() and path.parent.name:
        path = path.parent
    if is_configured and not whole_package and not set(INSTALLED).isdisjoint(path.parts):
        path = Path.cwd()  # What a library's method or wrapper does depends on the application, which its module does not show.
    start = max((index for index, part in enumerate(path.parts) if part in INSTALLED), default=0) + 1
    place = "/".join(filter(None, (RELEASE.sub("", part) for part in path.parts[start:]))) or name
    project = _project_name(path) if start == 1 else ""
    return as_owner(f"{project}:{place}" if project else place)


def source_checksum(function: Callable[..., object]) -> int:
    """Returns a checksum of the words in a function's source, regardless of its name and layout. Without a source, it uses the name."""
    while isinstance(function, partial):
        function = function.func
    try:
        source = inspect.getsource(function if inspect.isroutine(function) else type(function).__call__)
    except OSError, TypeError, SyntaxError, TokenError:
        source = getattr(function, "__qualname__", "")
    definition = re.split(r"\bdef\s+\w+", source, maxsplit=1)[-1]
    return crc32(" ".join(re.findall(r"\w+", definition)).encode())


@cache
def _project_name(directory: Path) -> str:
    """Returns the name in the nearest pyproject.toml at or above a directory, or an empty string."""
    try:
        settings = tomllib.loads((directory / "pyproject.toml").read_text("utf-8-sig"))
    except OSError, ValueError:
        return _project_name(directory.parent) if directory.name else ""
    return str((settings.get("project") or settings.get("tool", {}).get("poetry", {})).get("name", ""))
