"""What the primitives other than locks share: finding the key-value service of `on=`, and waiting for a change in it."""

from collections.abc import Callable

from quorate.cluster.client import Client
from quorate.cluster.kv_api.results import RangeResult, TxnResult, WatchEvent
from quorate.errors import BadRequest, Compacted
from quorate.primitives.backends.interface import Place
from quorate.primitives.backends.keys.backend import KeyPlace, place_of
from quorate.primitives.backends.keys.store import Store


def key_place(on: Client | Place) -> KeyPlace:
    """Where there are keys."""
    place = place_of(on)
    if not isinstance(place, KeyPlace):
        raise BadRequest(f"this lives in a cluster or in Here(), not on {place!r}")
    return place


async def change(store: Store, start: bytes, end: bytes, revision: int, is_awaited: Callable[[WatchEvent], bool]) -> bool:
    """Wait for a change after `revision`. False if the changes since then are no longer kept: what is awaited may have happened."""
    try:
        async with store.watch(start=start, end=end, from_revision=revision + 1) as changes:
            async for event in changes:
                if is_awaited(event):
                    return True
    except Compacted:
        pass
    return False


def found_in(result: TxnResult) -> RangeResult:
    """Of a transaction that ends by looking."""
    found = result.results[-1]
    assert isinstance(found, RangeResult), found
    return found
