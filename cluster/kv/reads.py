"""Reads of any size, which are executed in slices so that the event loop can run between them.

A read sees the state of the store as of its first step. A read that fits in one slice never pauses, and leaves no trace in the store.
"""

from collections.abc import Generator
from typing import NamedTuple

from quorate.cluster.kv.selection import Path, Reader, Selected, Selection, Work, check_transaction, checked_selection
from quorate.cluster.kv.store import Store
from quorate.cluster.kv.views import View
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.limits import bad_request

__all__ = ["Branch", "Selected", "read_in_slices"]

SLICE_EFFORT = 1_000
"""The work between two pauses, in approximate microseconds. It is small compared with the interval between heartbeats."""


class Branch(NamedTuple):
    """The result of a transaction without writes."""

    succeeded: bool
    results: list["Selected | Branch"]


def read_in_slices(store: Store, operation: object, bytes_max: int) -> Generator[None, None, Selected | Branch]:
    """Executes a SELECT, or an EXTENDED_TXN whose operations are selections and nested transactions.

    The generator yields whenever other work should run, and returns the result. Closing it releases what it holds in the store. It raises
    a Refusal if the operation is invalid, if a revision cannot be read, or if the results exceed `bytes_max`.
    """
    view = View(store)
    work = _read(Reader(view, bytes_max, limits_scans=False), operation)
    effort = 0
    try:
        while True:
            effort += next(work)
            if effort >= SLICE_EFFORT:
                effort = 0
                view.freeze()
                yield
    except StopIteration as finished:
        result: Selected | Branch = finished.value
        return result
    finally:
        work.close()
        view.close()


def _read(reader: Reader, operation: object) -> Work[Selected | Branch]:
    result: Selected | Branch
    match operation:
        case [codes.EXTENDED_TXN, *_]:
            check_transaction(operation)
            path = yield from reader.decide(operation)
            yield from reader.recall([step for step in path.leaves() if isinstance(step, Selection)])
            result = yield from _follow(reader, path)
        case _:
            selection = checked_selection(operation)
            if not selection.revision:
                return (yield from reader.select(selection))
            yield from reader.recall([selection])
            result = yield from reader.select(selection)
    yield from reader.release()
    return result


def _follow(reader: Reader, path: Path) -> Work[Branch]:
    branch = Branch(path.succeeded, [])
    for step in path.steps:
        if isinstance(step, Path):
            branch.results.append((yield from _follow(reader, step)))
        elif isinstance(step, Selection):
            branch.results.append((yield from reader.select(step)))
        else:
            raise bad_request("a transaction that is executed as a read can contain only selections and nested transactions")
    return branch
