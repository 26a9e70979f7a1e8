"""Reads outside the log, which are executed in steps so that the event loop can run between them.

A read sees the state of the store as of its first step. A read that fits in one step never pauses, and leaves no trace in the store.
"""

from collections.abc import Callable
from typing import Any

from quorate.cluster.kv import operations as op
from quorate.cluster.kv.decoder import UNKNOWN_QUERY, decode_read
from quorate.cluster.kv.encoding import result_of, selection_result
from quorate.cluster.kv.evaluator import Branch, read
from quorate.cluster.kv.selection import Reader, Selected, results_too_large
from quorate.cluster.kv.store import Store, pack
from quorate.cluster.kv.views import View
from quorate.cluster.kv.work import Work, batches, in_steps
from quorate.cluster.kv_api.codes import OK
from quorate.cluster.kv_api.limits import EXTENDED_RESULT_BYTES_MAX, RANGE_ITEMS_MAX, RESULT_BYTES_MAX, Refusal
from quorate.steps import Steps

__all__ = ["Branch", "Selected", "answer", "on_view", "read_in_slices"]


def read_in_slices(store: Store, operation: object, bytes_max: int) -> Steps[Selected | Branch]:
    """Executes a SELECT, or an EXTENDED_TXN whose operations are selections and nested transactions, however many keys they examine.

    It raises a Refusal if the operation is invalid, if a revision cannot be read, or if the results exceed `bytes_max`.
    """
    return on_view(store, lambda view: read(Reader(view, bytes_max, limits_scans=False), decode_read(operation)))


def on_view[T](store: Store, work: Callable[[View], Work[T]]) -> Steps[T]:
    """Runs work on a view that is frozen before the first pause. Closing the generator releases what it holds in the store."""
    view = View(store)
    try:
        result = yield from in_steps(work(view), view.freeze)
    finally:
        saved = view.close()
    if saved is not None:
        yield from saved.free()
    return result


def answer(view: View, query: op.Request) -> Work[bytes]:
    """Returns the encoded result of a query."""
    store = view.store
    try:
        match query:
            case op.Selection():
                selected = yield from read(Reader(view, EXTENDED_RESULT_BYTES_MAX, limits_scans=not query.is_page), query)
                assert isinstance(selected, Selected), selected
                return result_of((yield from selection_result(query, selected)), view.revision)
            case op.ReadLease():
                lease = store.lease(query.lease)
                keys = store.keys_of(lease)
                if query.with_keys and sum(map(len, keys)) + 3 * len(keys) > RESULT_BYTES_MAX:
                    raise results_too_large(RESULT_BYTES_MAX)
                return pack((OK, lease.id, lease.ttl_ms, len(keys), sorted(keys) if query.with_keys else []))
            case op.ListIds(after):
                ids: list[Any] = list(store.locks.branches if isinstance(after, str) else store.leases.ids)
                page: list[Any] = []
                for batch in batches(ids, RANGE_ITEMS_MAX // 2):
                    page = sorted(page + [id for id in batch if id > after])[: RANGE_ITEMS_MAX + 1]
                    yield len(batch)
                return pack((OK, page[:RANGE_ITEMS_MAX], len(page) > RANGE_ITEMS_MAX))
            case op.Simple.STATS:
                yield from store.finish_deletions()
                sizes = len(store.index), store.byte_count, len(store.leases), store.history.event_count, store.history.byte_count
                return pack((OK, store.revision, store.history.compacted, *sizes))
        raise (query if isinstance(query, op.Invalid) else UNKNOWN_QUERY).refusal()
    except Refusal as refusal:
        return refusal.result
