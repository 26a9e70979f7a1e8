"""Checks that the packages of the `etcd` extra are installed, without importing them."""

from importlib.util import find_spec

from quorate.errors import BadRequest

MODULES = ("h2", "google", "google.protobuf")
"""The required modules. A package precedes its modules, because searching for a module of a missing package raises an error."""


def require_extra(feature: str) -> None:
    """Raises BadRequest if the extra is missing. `feature` is the subject of the error message."""
    if any(find_spec(name) is None for name in MODULES):
        raise BadRequest(
            f"{feature} requires h2 and protobuf; install Quorate with the \"etcd\" extra: run pip install '.[etcd]' in its source "
            "directory"
        )
