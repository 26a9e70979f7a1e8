"""Tells whether two calls of a periodic job have the same arguments, although they are made in different processes.

Invariant: arguments that cannot be compared never count as the same. Only a hash is stored, because arguments can be private or large.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from pprint import pformat

from quorate.inputs.signatures import signature_of
from quorate.primitives.coordination.lock_names import ADDRESS
from quorate.primitives.decorators import Function

INCOMPARABLE = "?"
"""The digest of arguments that include an object whose `repr` shows only its address."""


def digest_of(function: Function, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Returns a hash of the `repr` of a call's arguments, or "" if it has none."""
    named: dict[str, object] = {"args": args, "kwargs": kwargs} if args or kwargs else {}
    with suppress(TypeError, ValueError):  # A decorator can supply arguments, and a built-in function can lack a signature.
        signature = signature_of(function)
        given = signature.bind(*args, **kwargs).arguments
        named = {name: value for name, value in given.items() if value is not signature.parameters[name].default}
    if "self" in named:  # Each process has its own instance of a Celery task or a management command.
        named["self"] = ADDRESS.sub(">", repr(named["self"]))
    text = pformat(named, width=1)  # Unlike `repr`, this sorts dictionaries, and sets that need more than one line.
    if ADDRESS.search(text):
        return INCOMPARABLE
    return blake2b(text.encode("utf-8", "backslashreplace"), digest_size=8).hexdigest() if named else ""


def is_repeat(digest: str | None, recorded: str | None) -> bool:
    """Returns True if a call repeats a recorded run. A command, and a run of 0.6.0, have no digest and match every call."""
    return digest is None or recorded is None or digest == recorded != INCOMPARABLE
