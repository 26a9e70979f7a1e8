"""Quorate: a cluster runtime for Python.

Example:
    ```python
    from quorate import connect

    async with connect("127.0.0.1:7001,127.0.0.1:7002") as client:
        await client.put("x", "1")
        item = await client.get("x")
    ```

The public names are listed in `__init__.pyi`. Each name is imported on first use, because every part of Quorate imports this module, and
the command line, a node and the simulator do not need the dependencies of a client.
"""

import sys

from quorate import _moved, _renamed
from quorate._exports import attach_stub

_moved.install()
__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
__getattr__, __dir__, __all__ = _renamed.with_old_exports(__name__, __all__, __getattr__)

# Unlocked counters and shared msgpack packers rely on the GIL.
if "free-threading" in sys.version and getattr(sys.flags, "gil", None) != 1:
    raise ImportError("Quorate does not support free-threaded Python; use a standard build, or enable the GIL with PYTHON_GIL=1")
