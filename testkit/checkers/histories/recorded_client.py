"""Wraps a Client and records each of its operations in the form that the `kv` model expects.

A definite error is recorded as a failure. Any other error, timeout or cancellation is recorded as an unknown outcome. Errors propagate
unchanged.
"""

from collections.abc import Awaitable, Callable

from quorate.cluster.client.client import Client
from quorate.cluster.client.operations.base import LINEARIZABLE
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.commands import Comparison, Operation, Relation, Target, Text, to_bytes
from quorate.cluster.kv_api.results import DeleteResult, GetResult, KeyValue, PutResult, RangeResult, SwapResult, TxnResult
from quorate.cluster.replicated_log import Consistency
from quorate.errors import QuorateError
from quorate.testkit.checkers.histories.recorder import Recorder

TARGETS = {Target.VALUE: "value", Target.VERSION: "version", Target.CREATE_REVISION: "create_revision"}
TARGETS |= {Target.MOD_REVISION: "mod_revision", Target.LEASE: "lease"}
RELATIONS = {Relation.EQUAL: "=", Relation.NOT_EQUAL: "!=", Relation.LESS: "<", Relation.GREATER: ">"}


class RecordedClient:
    """A key-value client that records its operations in a history for the `kv` model.

    Each instance is one process of the history, so it must run one operation at a time. Any number of instances may share a `Client`. A
    definite error is recorded as a failure. Any other error, timeout or cancellation is recorded as an unknown outcome. Errors propagate
    unchanged.

    Use only linearizable reads in a history that will be checked for linearizability.

    Args:
        client: The client that sends the requests.
        recorder: The recorder that receives the events.

    Example:
        ```python
        recorded = RecordedClient(client, recorder)
        await recorded.put("x", "1")
        await recorded.get("x")
        verdict = check(recorder.history(), "kv")
        ```
    """

    def __init__(self, client: Client, recorder: Recorder) -> None:
        self._client = client
        self._recorded = recorder.client()

    async def put(self, key: Text, value: Text, *, timeout: float | None = None) -> PutResult:
        """Calls `Client.put` and records the operation.

        Args:
            key: The key to write.
            value: The new value.
            timeout: The timeout in seconds, or None for the client's default.

        Returns:
            The result of `Client.put`.
        """
        request = self._client.put(key, value, timeout=timeout)
        return await self._record("put", key, value, request, lambda result: result.revision)

    async def get(self, key: Text, *, consistency: Consistency = LINEARIZABLE, timeout: float | None = None) -> KeyValue | None:
        """Calls `Client.get` and records the operation.

        Args:
            key: The key to read.
            consistency: The consistency level of the read.
            timeout: The timeout in seconds, or None for the client's default.

        Returns:
            The entry, or None if the key does not exist.
        """
        return await self._record("get", key, None, self._client.get(key, consistency=consistency, timeout=timeout), encode_item)

    async def delete(self, key: Text, *, timeout: float | None = None) -> DeleteResult:
        """Calls `Client.delete` and records the operation.

        Args:
            key: The key to delete.
            timeout: The timeout in seconds, or None for the client's default.

        Returns:
            The result of `Client.delete`.
        """
        return await self._record("delete", key, None, self._client.delete(key, timeout=timeout), encode_delete_result)

    async def delete_range(self, start: Text, end: Text, *, limit: int = 0, timeout: float | None = None) -> DeleteResult:
        """Calls `Client.delete_range` and records the operation.

        Args:
            start: The start of the range, inclusive.
            end: The end of the range, exclusive.
            limit: The maximum number of keys to delete, or 0 for no limit.
            timeout: The timeout in seconds, or None for the client's default.

        Returns:
            The result of `Client.delete_range`.
        """
        request = self._client.delete_range(start, end, limit=limit, timeout=timeout)
        return await self._record("delete_range", None, (start, end, limit), request, encode_delete_result)

    async def range(
        self,
        start: Text = "",
        end: Text = "",
        *,
        prefix: Text | None = None,
        limit: int = 0,
        consistency: Consistency = LINEARIZABLE,
        timeout: float | None = None,
    ) -> RangeResult:
        """Calls `Client.range` and records the operation.

        Args:
            start: The start of the range, inclusive.
            end: The end of the range, exclusive. An empty value means that there is no upper bound.
            prefix: A key prefix to read instead of `start` and `end`.
            limit: The maximum number of keys to return, or 0 for no limit.
            consistency: The consistency level of the read.
            timeout: The timeout in seconds, or None for the client's default.

        Returns:
            The result of `Client.range`.
        """
        request = self._client.range(start, end, prefix=prefix, limit=limit, consistency=consistency, timeout=timeout)
        if prefix is not None:
            return await self._record("prefix", None, (prefix, limit), request, encode_range_result)
        return await self._record("range", None, (start, end, limit), request, encode_range_result)

    async def compare_and_swap(
        self, key: Text, *, expected: Text | int | None, value: Text | None, timeout: float | None = None
    ) -> SwapResult:
        """Calls `Client.compare_and_swap` and records the operation.

        Args:
            key: The key to update.
            expected: The expected value, the expected revision as an integer, or None if the key must not exist.
            value: The new value, or None to delete the key.
            timeout: The timeout in seconds, or None for the client's default.

        Returns:
            The result of `Client.compare_and_swap`.
        """
        function = "cas_revision" if isinstance(expected, int) else "cas"
        request = self._client.compare_and_swap(key, expected=expected, value=value, timeout=timeout)
        return await self._record(function, key, (expected, value), request, lambda result: (result.succeeded, result.revision))

    async def transaction(
        self,
        comparisons: list[Comparison],
        then: list[Operation],
        otherwise: list[Operation] | None = None,
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Calls `Client.transaction` and records the operation.

        Args:
            comparisons: The conditions to evaluate.
            then: The operations to run if all comparisons hold.
            otherwise: The operations to run if any comparison does not hold.
            timeout: The timeout in seconds, or None for the client's default.

        Returns:
            The result of `Client.transaction`.

        Raises:
            ValueError: An operation uses a lease, a past revision or another option that the `kv` model does not support.
        """
        argument = _encode_transaction(comparisons, then, otherwise or [])
        request = self._client.transaction(comparisons, then, otherwise, timeout=timeout)
        return await self._record("txn", None, argument, request, encode_txn_result)

    async def _record[Result](
        self, function: str, key: Text | None, argument: object, request: Awaitable[Result], to_recorded: Callable[[Result], object]
    ) -> Result:
        self._recorded.invoke(function, None if key is None else to_bytes(key), argument)
        try:
            result = await request
        except QuorateError as error:
            message = f"{error.code}: {error.message}"
            if error.definite:
                self._recorded.fail(message)
            else:
                self._recorded.unknown(message)
            raise
        except BaseException as error:
            self._recorded.unknown(type(error).__name__)
            raise
        self._recorded.ok(to_recorded(result))
        return result


def encode_item(found: KeyValue | None) -> object:
    """Returns the (value, revision, version) of an entry, or None if there is no entry."""
    return None if found is None else (found.value, found.mod_revision, found.version)


def encode_delete_result(result: DeleteResult) -> object:
    return result.deleted, result.revision


def encode_range_result(result: RangeResult) -> object:
    items = tuple((found.key, found.value, found.mod_revision, found.version) for found in result.items)
    return items, result.total, result.revision


def encode_txn_result(result: TxnResult) -> object:
    return result.succeeded, tuple(map(_encode_nested_result, result.results)), result.revision


def _encode_nested_result(result: PutResult | DeleteResult | GetResult | RangeResult | TxnResult) -> object:
    match result:
        case PutResult():
            return None
        case GetResult():
            return encode_item(result.item)
        case DeleteResult():
            return encode_delete_result(result)
        case TxnResult():
            return encode_txn_result(result)
        case _:
            return encode_range_result(result)


def _encode_transaction(comparisons: list[Comparison], then: list[Operation], otherwise: list[Operation]) -> tuple[object, ...]:
    return tuple(map(encode_comparison, comparisons)), tuple(map(encode_operation, then)), tuple(map(encode_operation, otherwise))


def encode_comparison(comparison: Comparison) -> object:
    """Encodes a transaction's comparison in the format of recorded histories."""
    target, *keys, relation, operand = comparison
    return TARGETS[Target(target)], *keys, RELATIONS[Relation(relation)], operand


def encode_operation(operation: Operation) -> object:
    """Converts an operation of a transaction to its form in a history."""
    match operation:
        case (codes.PUT, key, value):
            return "put", key, value
        case (codes.GET, key):
            return "get", key
        case (codes.DELETE, key):
            return "delete", key
        case (codes.DELETE_RANGE, start, end, limit, 0):
            return "delete_range", start, end, limit
        case (codes.RANGE, start, end, limit, 0, 0):
            return "range", start, end, limit
        case (codes.EXTENDED_TXN, list(comparisons), list(then), list(otherwise)):
            return "txn", *_encode_transaction(comparisons, then, otherwise)
    raise ValueError(
        f"cannot record the operation {operation!r:.100}; the `kv` model supports only plain puts, gets, deletes, ranges and "
        "nested transactions, without options such as leases or past revisions"
    )
