"""Detects reference cycles, which a node with a large heap rarely collects."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def no_reference_cycles(owners: tuple[str, ...] = ("quorate", "h2", "hpack", "hyperframe", "h11", "wsproto")) -> Iterator[None]:
    """Fails if the block leaves objects of the packages `owners` that only the cyclic garbage collector can free."""
    gc.freeze()  # The collector then skips the older objects, which would take it a second.
    gc.disable()
    try:
        yield
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        leaked = {type(found).__qualname__ for found in gc.garbage if str(type(found).__module__).startswith(owners)}
        assert set() == leaked, leaked
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        gc.enable()
        gc.unfreeze()
