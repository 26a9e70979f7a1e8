"""Serves `propose_batch` (see wire/batches.py).

A batch becomes one log entry only if each of its writes would be accepted on its own. Otherwise the batch is split, and each write takes
the path of a single `propose` request. This module therefore never refuses a write itself: permissions, rate limits, the audit log, the
storage quota and command versions are enforced in one place.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

from quorate.cluster.node.rpc.log_permissions import LogPermissions
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.reading import WriteResponder
from quorate.cluster.wire.batches import decode_batch, decode_results, encode_results
from quorate.cluster.wire.dispatch import IN_FLIGHT_MAX
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANYBODY
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import QuorateError

RESULTS_BYTES_MAX: Final = 1 << 20
"""The size above which the results of a batch are sent in separate frames, because together they could exceed the frame size limit."""


class BatchService:
    """Proposes the write batches that clients send."""

    def __init__(self, node: HostingNode, permissions: LogPermissions) -> None:
        self._node = node
        self._permissions = permissions

    def methods(self) -> dict[str, Method]:
        # The batch itself needs no permission, because each of its writes is authorized.
        return {"propose_batch": Method(self._propose_batch, (str, bytes), ANYBODY)}

    def _propose_batch(self, connection: ServerConnection, id: int, group: str, data: bytes) -> None:
        batch, caller = decode_batch(data), connection.caller
        count = len(batch.commands)
        if connection.in_flight + count <= IN_FLIGHT_MAX and (caller is None or self._permissions.allow_batch(group, batch, caller)):
            replica = self._node.replica(group)
            if replica.accepts_batch(batch.commands, len(data)) and replica.pacer.are_cheap(connection, batch.commands):
                connection.in_flight += count
                if connection.member:
                    replica.expedite_commits(connection.member)
                connection.count_as(id, "propose", count)
                redact = None if caller is None else self._permissions.redacting(group, connection, caller).redact
                replica.submit(_BatchResponder(connection, count, redact), id, data)
                return
        cast(WriteResponder, connection).reply(id, None)
        writes = enumerate(batch.envelopes(), id + 1)
        connection.serve_parts(partial(connection.dispatch, write_id, "propose", [group, envelope]) for write_id, envelope in writes)


class _BatchResponder:
    """Responds to a batch of `count` writes. If access control is enabled, `redact` filters each result."""

    __slots__ = ("_connection", "_count", "_redact")

    def __init__(self, connection: ServerConnection, count: int, redact: Callable[[bytes], bytes] | None) -> None:
        self._connection: Any = connection  # See `WriteResponder` for the return values of its methods.
        self._count, self._redact = count, redact

    def reply(self, request_id: int, result: object) -> None:
        assert type(result) is bytes, result
        connection = self._connection
        if self._redact is not None:
            result = encode_results(list(map(self._redact, decode_results(result))))
        if len(result) <= RESULTS_BYTES_MAX:
            connection.in_flight -= self._count
            connection.reply(request_id, result)
            return
        connection.reply(request_id, None)
        for write_id, each in enumerate(decode_results(result), request_id + 1):
            connection.reply(write_id, each)

    def fail(self, request_id: int, error: QuorateError) -> None:
        self._connection.reply(request_id, None)
        for write_id in range(request_id + 1, request_id + 1 + self._count):
            self._connection.fail(write_id, error)
