"""etcd's KV service: Range, Put, DeleteRange, Txn and Compact."""

import asyncio
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from typing import Any, TypeVar

from quorate.cluster.etcd import status, translation
from quorate.cluster.etcd.calls import Call
from quorate.cluster.etcd.group import Group, Result
from quorate.cluster.etcd.messages import ONEOF, Message, pb
from quorate.cluster.etcd.status import RpcError
from quorate.cluster.etcd.tasks import room, stop_with
from quorate.cluster.kv.reads import Branch, Selected, read_in_slices
from quorate.cluster.kv.store import fields
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.commands import Operation

RESPONSE_BYTES_MAX = 256 << 20
"""The maximum size of the keys and values in one response. A larger range is refused and not cut, because some clients ignore `more`."""
SLICE_WEIGHT = 2 << 20
PAIR_WEIGHT = 4_000
"""The work of one slice and of one key-value pair, in copied bytes. A slice has about 500 small pairs, and takes about 2 ms."""
SLICED_READS_MAX = 2
"""The number of large responses that are built at the same time. Each can hold RESPONSE_BYTES_MAX."""
LARGE_COUNT = 500
"""The number of key-value pairs above which the response to a write is encoded in slices."""

T = TypeVar("T")
Steps = Generator[None, None, T]
"""A computation that yields whenever it should let the event loop run."""


def set_pair(kv: Message, key: bytes, record: Sequence[Any], *, has_value: bool = True) -> None:
    """Fills a KeyValue message from a decoded record."""
    kv.key, kv.create_revision, kv.mod_revision, kv.version = key, record[1], record[2], record[3]
    if has_value:
        kv.value = record[0]
    if len(record) > 4:
        kv.lease = record[4]


async def run_steps(steps: Steps[T]) -> T:
    """Runs a computation to its end, and lets the event loop run between its steps."""
    with closing(steps):
        while True:
            try:
                next(steps)
            except StopIteration as end:
                result: T = end.value
                return result
            await asyncio.sleep(0)


class Keys:
    """Serves the KV service."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._sliced_reads = asyncio.Semaphore(SLICED_READS_MAX)

    def range(self, call: Call, request: Message) -> None:
        operation = translation.select(request)
        self._group.authorize(call, operation)
        self._group.read(call, lambda: self._read(call, request, operation), is_serializable=request.serializable)

    def put(self, call: Call, request: Message) -> None:
        operation = translation.put(request)
        if request.ignore_value or request.ignore_lease:
            self._group.write_for(call, request, (codes.EXTENDED_TXN, [], [operation], []), self._on_put_in_txn)
        else:
            self._group.write_for(call, request, operation, self._on_put)

    def delete_range(self, call: Call, request: Message) -> None:
        self._group.write_for(call, request, translation.delete(request), self._on_deleted)

    def txn(self, call: Call, request: Message) -> None:
        transaction = translation.Transaction(request)
        operation = transaction.operation
        if transaction.is_read_only:
            self._group.authorize(call, operation)
            self._group.read(call, lambda: self._read(call, request, operation), is_serializable=transaction.is_serializable)
        else:
            self._group.write_for(call, request, operation, self._on_transacted)

    async def compact(self, call: Call, request: Message) -> None:
        # A watch from etcd's compaction revision must work, so Quorate's compacted revision is one lower.
        group, operation = self._group, commands.compact(max(0, request.revision - 1))
        group.authorize(call, operation)
        await group.barrier()
        if request.revision > group.machine.revision:
            raise RpcError(*status.FUTURE_REVISION)
        compacted = group.machine.history.compacted
        if request.revision < 0 or (compacted and request.revision <= compacted + 1):
            raise RpcError(*status.COMPACTED)
        await group.write(operation)
        call.finish(pb.CompactionResponse(header=group.header()))

    # Responses to writes

    def _on_put(self, call: Call, request: Message, result: Result) -> None:
        response = pb.PutResponse(header=self._group.header(result[1]))
        _fill_put(response, result)
        call.finish(response)

    def _on_put_in_txn(self, call: Call, request: Message, result: Result) -> None:
        [(_, put)] = result[3]
        self._on_put(call, request, put)

    def _on_deleted(self, call: Call, request: Message, result: Result) -> None:
        response = pb.DeleteRangeResponse(header=self._group.header(result[1]))
        call.finish(response, is_large=_fill_delete(response, result) > LARGE_COUNT)

    def _on_transacted(self, call: Call, request: Message, result: Result) -> None:
        response = pb.TxnResponse(header=self._group.header(result[2]))
        call.finish(response, is_large=_fill_txn(response, request, result) > LARGE_COUNT)

    # Reads

    def _read(self, call: Call, request: Message, operation: Operation) -> None:
        self.respond_in_slices(call, lambda: self._response(call, request, operation))

    def respond_in_slices(self, call: Call, build: Callable[[], Steps[Message]]) -> None:
        """Ends a call with the response that `build` computes. A large response starts again once there is memory for it."""
        steps = build()
        try:
            next(steps)
        except StopIteration as end:
            call.finish(end.value)
        else:
            steps.close()
            self._group.tasks.serve(call, self._respond_later(call, build))

    async def _respond_later(self, call: Call, build: Callable[[], Steps[Message]]) -> None:
        stop_with(call)
        while call.is_open:
            await room(call)
            async with self._sliced_reads:
                if call.has_room:
                    return call.finish(await run_steps(build()), is_large=True)
        return call.finish()

    def _response(self, call: Call, request: Message, operation: Operation) -> Steps[Message]:
        revision = self._group.machine.revision
        response = call.method.response(header=self._group.header())
        found = yield from read_in_slices(self._group.machine.store, operation, RESPONSE_BYTES_MAX)
        weight = 0
        for size in _fill_read(response, request, found, revision):
            weight += PAIR_WEIGHT + size
            if weight > SLICE_WEIGHT:
                weight = 0
                yield
        return response


def _fill_read(response: Message, request: Message, found: Selected | Branch, revision: int) -> Iterator[int]:
    """Fills a RangeResponse or a TxnResponse, and yields the size of each key-value pair that it has added."""
    if isinstance(found, Selected):
        response.count, response.more = found.total, found.more
        add, has_value = response.kvs.add, not request.keys_only
        for key, record in found.pairs:
            set_pair(add(), key, fields(record), has_value=has_value)
            yield len(key) + len(record)
        return
    response.succeeded = found.succeeded
    for step, result in zip(request.success if found.succeeded else request.failure, found.results, strict=True):
        each = response.responses.add()
        if isinstance(result, Selected):
            each.response_range.header.revision = revision
            yield from _fill_read(each.response_range, step.request_range, result, revision)
        else:
            each.response_txn.header.SetInParent()
            yield from _fill_read(each.response_txn, step.request_txn, result, revision)


def _fill_put(response: Message, result: Result) -> None:
    if len(result) > 2 and result[2] is not None:
        set_pair(response.prev_kv, *result[2])


def _fill_delete(response: Message, result: Result) -> int:
    """Fills a DeleteRangeResponse, and returns its number of key-value pairs."""
    response.deleted = result[2]
    for key, record in result[4]:
        set_pair(response.prev_kvs.add(), key, record)
    return len(result[4])


def _fill_txn(response: Message, request: Message, result: Result) -> int:
    """Fills a TxnResponse, and returns its number of key-value pairs. As in etcd, the header of a step has only a revision."""
    response.succeeded, pair_count = result[1], 0
    for step, (_, outcome) in zip(request.success if result[1] else request.failure, result[3], strict=True):
        each = response.responses.add()
        match step.WhichOneof(ONEOF):
            case "request_put":
                each.response_put.header.revision = outcome[1]
                _fill_put(each.response_put, outcome)
            case "request_delete_range":
                each.response_delete_range.header.revision = outcome[1]
                pair_count += _fill_delete(each.response_delete_range, outcome)
            case "request_range":
                found = each.response_range
                _, found.header.revision, found.count, found.more, pairs = outcome
                for key, record in pairs:
                    set_pair(found.kvs.add(), key, record)
                pair_count += len(pairs)
            case _:
                each.response_txn.header.SetInParent()
                pair_count += _fill_txn(each.response_txn, step.request_txn, outcome)
    return pair_count
