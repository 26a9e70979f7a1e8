"""etcd's KV service: Range, Put, DeleteRange, Txn and Compact."""

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from quorate.cluster.etcd import status, translation
from quorate.cluster.etcd.calls import EtcdCall
from quorate.cluster.etcd.group import Group, Result, require
from quorate.cluster.etcd.messages import ONEOF, Message, pb
from quorate.cluster.etcd.responses import ITEM_BYTES, Draft, each_in_steps, respond_to_read
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.tasks import stop_with
from quorate.cluster.kv.history import Segment
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.reads import Branch, Selected, read_in_slices
from quorate.cluster.kv.store import fields
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.limits import COMPACT_ONCE_VERSION, KEY_BYTES_MAX, Refusal
from quorate.cluster.wire.budgets import SMALL_BYTES
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.steps import Steps

RESPONSE_BYTES_MAX = 256 << 20
"""The maximum size of the keys and values in one response. A larger range is refused and not cut, because some clients ignore `more`."""
MEASURED_PER_STEP: Final = 2_048
"""The number of key-value pairs whose sizes are added up in one step."""


def set_pair(kv: Message, key: bytes, record: Sequence[Any], *, has_value: bool = True) -> int:
    """Fills a KeyValue message from a decoded record, and returns the size of the key and the value."""
    kv.key, kv.create_revision, kv.mod_revision, kv.version = key, record[1], record[2], record[3]
    if has_value:
        kv.value = record[0]
    if len(record) > 4:
        kv.lease = record[4]
    return len(key) + len(record[0] or b"")


class Keys:
    """Serves the KV service."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._large_deletion = asyncio.Lock()

    @property
    def _response_bytes_max(self) -> int:
        return min(RESPONSE_BYTES_MAX, self._group.node.budgets.response_bytes_max)

    def range(self, call: EtcdCall, request: Message) -> None:
        group, key = self._group, request.key
        if 0 < len(key) <= KEY_BYTES_MAX and len(request.ListFields()) == 1 + request.serializable:
            require(call, [Permission(Verb.READ, group.replica.group, key, key + b"\0")])
            work = partial(self._get, call, request, key)
        else:
            work = partial(self._read, call, request, group.authorize(call, translation.select(request)))
        group.read(call, work, is_serializable=request.serializable)

    def put(self, call: EtcdCall, request: Message) -> None:
        operation = translation.put(request)
        if request.ignore_value or request.ignore_lease:
            self._group.write_for(call, request, (codes.EXTENDED_TXN, [], [operation], []), self._on_put_in_txn)
        else:
            self._group.write_for(call, request, operation, self._on_put)

    def delete_range(self, call: EtcdCall, request: Message) -> None:
        self._group.write_for(
            call, request, translation.delete(request), self._on_deleted, self._delete_and_recall if request.prev_kv else None
        )

    async def _delete_and_recall(self, call: EtcdCall, request: Message) -> None:
        """Serves a deletion whose previous pairs are too large for the result of a command, by reading them from the history."""
        group, (start, end) = self._group, translation.bounds(request.key, request.range_end)
        stop_with(call)
        async with self._large_deletion:
            await group.barrier()
            try:
                await group.replica.scheduler.run(self._check_size(start, end), call.peer)
            except Refusal:
                advice = "nothing was deleted; omit prev_kv, or delete smaller ranges"
                raise RpcError(Code.INVALID_ARGUMENT, f"the previous pairs exceed {self._response_bytes_max} bytes; {advice}") from None
            with _keeping_changes(group.machine) as segments:
                deletion = codes.DELETE_RANGE, start, end, 0, translation.hiding_flag(start, end)
                _, revision, count, *_ = await group.write_keys(commands.encode(deletion), call.caller)
            pairs = await group.replica.scheduler.run(_deleted_pairs(segments, revision), call.peer) if count else []
        if len(pairs) != count:  # This node has skipped the deletion by installing a snapshot.
            raise RpcError(Code.DATA_LOSS, f"{count} keys were deleted, but their previous values are no longer available")
        respond_to_read(group.replica.scheduler, call, partial(self._recalled, revision, pairs))

    def _check_size(self, start: bytes, end: bytes) -> Steps[None]:
        selection = codes.SELECT, start, end, 0, 0, translation.hiding_flag(start, end), 0, 0, 0, 0, 0
        yield from read_in_slices(self._group.machine.store, selection, self._response_bytes_max)

    def _recalled(self, revision: int, pairs: list[tuple[bytes, bytes]]) -> Steps[Draft]:
        response = pb.DeleteRangeResponse(header=self._group.header(revision), deleted=len(pairs))
        filling = each_in_steps(pairs, lambda pair: set_pair(response.prev_kvs.add(), pair[0], fields(pair[1])))
        return Draft(response, (yield from _measure(pb.RangeRequest(), Selected(len(pairs), False, pairs))), filling)

    def txn(self, call: EtcdCall, request: Message) -> None:
        transaction = translation.Transaction(request)
        operation = transaction.operation
        if transaction.is_read_only:
            self._group.authorize(call, operation)
            self._group.read(call, lambda: self._read(call, request, operation), is_serializable=transaction.is_serializable)
        else:
            self._group.write_for(call, request, operation, self._on_transacted)

    async def compact(self, call: EtcdCall, request: Message) -> None:
        # A watch from etcd's compaction revision must work, so Quorate's compacted revision is one lower.
        group, operation = self._group, commands.compact(max(0, request.revision - 1))
        group.authorize(call, operation)
        stop_with(call)
        await group.barrier()
        if request.revision > group.machine.revision:
            raise RpcError(*status.FUTURE_REVISION)
        compacted = group.machine.history.compacted
        if request.revision < 0 or ((compacted or group.machine.has_compacted) and request.revision <= compacted + 1):
            raise RpcError(*status.COMPACTED)
        if request.revision:  # Only the log can decide between concurrent compactions at one revision.
            await group.write((*operation, True) if group.machine.store.version >= COMPACT_ONCE_VERSION else operation)
        call.finish(pb.CompactionResponse(header=group.header()))

    # Responses to writes

    def _on_put(self, request: Message, result: Result) -> Message:
        response = pb.PutResponse(header=self._group.header(result[1]))
        _fill_put(response, result)
        return response

    def _on_put_in_txn(self, request: Message, result: Result) -> Message:
        [(_, put)] = result[3]
        return self._on_put(request, put)

    def _on_deleted(self, request: Message, result: Result) -> Steps[Message]:
        response = pb.DeleteRangeResponse(header=self._group.header(result[1]))
        yield from _fill_delete(response, result)
        return response

    def _on_transacted(self, request: Message, result: Result) -> Steps[Message]:
        response = pb.TxnResponse(header=self._group.header(result[2]))
        yield from _fill_txn(response, request, result)
        return response

    # Reads

    def _get(self, call: EtcdCall, request: Message, key: bytes) -> None:
        """The fast path for one key without options."""
        response = pb.RangeResponse(header=self._group.header())
        if (record := self._group.machine.store.records.get(key)) is not None:
            if len(key) + len(record) > SMALL_BYTES:
                self._read(call, request, translation.select(request))
                return
            response.count = 1
            set_pair(response.kvs.add(), key, fields(record))
        call.finish(response)

    def _read(self, call: EtcdCall, request: Message, operation: Operation) -> None:
        respond_to_read(self._group.replica.scheduler, call, partial(self._find, call, request, operation))

    def _find(self, call: EtcdCall, request: Message, operation: Operation) -> Steps[Draft]:
        group = self._group
        revision, response = group.machine.revision, call.method.response(header=group.header())
        found = yield from read_in_slices(group.machine.store, operation, self._response_bytes_max)
        return Draft(response, (yield from _measure(request, found)), _fill_read(response, request, found, revision))


@contextmanager
def _keeping_changes(machine: KeyValueMachine) -> Iterator[dict[int, Segment]]:
    """Collects the segments with the changes that are applied during a block, in order, even if the history discards them."""
    history, revision, segments = machine.history, machine.revision, dict[int, Segment]()

    def keep() -> None:
        if machine.history is not history:
            segments.clear()
        segments.update((id(each), each) for each in machine.history.segments_after(revision))

    history.before_discarding.append(keep)
    try:
        yield segments
        keep()
    finally:
        history.before_discarding[:] = [each for each in history.before_discarding if each is not keep]


def _deleted_pairs(segments: dict[int, Segment], revision: int) -> Steps[list[tuple[bytes, bytes]]]:
    pairs = []
    for number in list(segments):
        pairs += [(key, previous) for at, key, _, previous in segments.pop(number) if at == revision and previous]
        yield
    return pairs


def _measure(request: Message, found: Selected | Branch) -> Steps[int]:
    size_bytes = ITEM_BYTES
    if isinstance(found, Selected):
        has_value = not request.keys_only
        for number, (key, record) in enumerate(found.pairs, 1):
            size_bytes += ITEM_BYTES + len(key) + has_value * len(record)
            if number % MEASURED_PER_STEP == 0:
                yield
    else:
        for step, result in zip(request.success if found.succeeded else request.failure, found.results, strict=True):
            size_bytes += yield from _measure(step.request_range if isinstance(result, Selected) else step.request_txn, result)
            if size_bytes > SMALL_BYTES:
                yield
    return size_bytes


def _fill_read(response: Message, request: Message, found: Selected | Branch, revision: int) -> Steps[None]:
    """Fills a RangeResponse or a TxnResponse."""
    if isinstance(found, Selected):
        response.count, response.more = found.total, found.more
        add, has_value = response.kvs.add, not request.keys_only
        yield from each_in_steps(found.pairs, lambda pair: set_pair(add(), pair[0], fields(pair[1]), has_value=has_value))
        return
    response.succeeded = found.succeeded
    for step, result in zip(request.success if found.succeeded else request.failure, found.results, strict=True):
        yield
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


def _fill_pairs(kvs: Message, pairs: Sequence[tuple[bytes, Result]]) -> Steps[None]:
    return each_in_steps(pairs, lambda pair: set_pair(kvs.add(), *pair))


def _fill_delete(response: Message, result: Result) -> Steps[None]:
    response.deleted = result[2]
    yield from _fill_pairs(response.prev_kvs, result[4])


def _fill_txn(response: Message, request: Message, result: Result) -> Steps[None]:
    """Fills a TxnResponse. As in etcd, the header of a step has only a revision."""
    response.succeeded = result[1]
    for step, (_, outcome) in zip(request.success if result[1] else request.failure, result[3], strict=True):
        yield
        each = response.responses.add()
        match step.WhichOneof(ONEOF):
            case "request_put":
                each.response_put.header.revision = outcome[1]
                _fill_put(each.response_put, outcome)
            case "request_delete_range":
                each.response_delete_range.header.revision = outcome[1]
                yield from _fill_delete(each.response_delete_range, outcome)
            case "request_range":
                found = each.response_range
                _, found.header.revision, found.count, found.more, pairs = outcome
                yield from _fill_pairs(found.kvs, pairs)
            case _:
                each.response_txn.header.SetInParent()
                yield from _fill_txn(each.response_txn, step.request_txn, outcome)
