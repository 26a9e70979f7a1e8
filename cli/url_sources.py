"""Reads a URL from `env:VARIABLE` or `file:PATH`, which keeps its password out of the command line."""

import re
from collections.abc import Mapping

from quorate.cli.exits import UsageError
from quorate.inputs.files import SECRET_BYTES_MAX, expand_path, read_text

SOURCES = ("env", "file")
PASSWORD = re.compile(r"(?is)://[^:/]*:(?!@[^@]*$).*@|pass(?:word|wd)=")


def read_url(environment: Mapping[str, str], given: str, *, option: str, what: str) -> str:
    """Returns the URL that an option gives as env:VARIABLE, as file:PATH or, if it has no password, directly."""
    kind, _, where = given.partition(":")
    if kind in SOURCES:
        return read_source(environment, kind, where, what)
    if PASSWORD.search(given) and not given.startswith("sqlite"):
        raise UsageError(
            f"{option} must not contain a password, because other users can read the command line; pass env:VARIABLE or file:PATH"
        )
    return given


def read_source(environment: Mapping[str, str], kind: str, where: str, what: str) -> str:
    """Returns the URL in an environment variable or a file. `kind` is one of SOURCES, and `what` names the URL's server in errors."""
    if "://" in where or "password=" in where:  # The errors below would print the URL with its password.
        raise UsageError(f"`{kind}:` must be followed by a name, but got the URL of {what} itself; write env:BANK, not env:$BANK")
    try:
        text = read_text(expand_path(where), bytes_max=SECRET_BYTES_MAX) if kind == "file" else environment.get(where, "")
    except ValueError as error:
        raise UsageError(f"cannot read the URL of {what} from {where}: {error}") from None
    address = text.strip()
    if not address:
        raise UsageError(f"{where} is empty; it must contain the URL of {what}, such as postgresql://user:password@host:5432/name")
    return address
