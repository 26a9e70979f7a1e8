"""Names the running build. The compiled build always includes this module, so the type of its function shows which build this is."""

from types import FunctionType


def build_name() -> str:
    """Returns "compiled" or "interpreted"."""
    function: object = build_name
    return "interpreted" if isinstance(function, FunctionType) else "compiled"
