"""Reads keys from this node's replica on behalf of the caller of an HTTP request.

Reads never use the node's own credentials. Before a range is read, the query is authorized by the group's service and by access control,
exactly as it would be on the client port.
"""

import asyncio

from quorate.cluster.dashboard.layout import Query
from quorate.cluster.http.caller import current_caller
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.results import RangeResult
from quorate.cluster.node.rpc.client import ServingNode
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replicated_log import DEFAULT_GROUP, Consistency
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import BadRequest, Forbidden, QuorateError

BARRIER_S = 1.0
"""The timeout of the read barrier. After a timeout, the page shows the local replica's data with a warning that it might be stale."""
READ_S = 5.0


class KeyReader:
    """Reads keys from the group named in the `group` query parameter. The default is the first group that the caller is allowed to read."""

    def __init__(self, node: HostingNode, query: Query) -> None:
        assert isinstance(node, ServingNode), node
        self._caller = current_caller()
        if self._caller.keys_hidden_reason:
            raise Forbidden(self._caller.keys_hidden_reason)
        with_keys = [replica.group for replica in node.replicas if isinstance(replica.machine, KeyValueMachine)]
        self.groups = [group for group in with_keys if self._caller.may(Permission(Verb.READ, group, None))]
        """The groups in which the caller is allowed to read at least one key."""
        self.group = query.get("group", b"").decode("utf-8", "replace") or next(iter(self.groups), DEFAULT_GROUP)
        self._replica = node.replica(self.group)
        if self.group not in with_keys:
            raise BadRequest(f"group {self.group!r} does not store keys; choose a group whose `machine` setting is keyvalue")
        self._service = node.service_of(self.group)
        self._admitted: list[tuple[bytes, bytes]] = []
        self.is_stale = False
        """True if no leader has confirmed that this node's replica is up to date."""

    def readable(self) -> list[tuple[bytes, bytes]]:
        return self._caller.readable(self.group)

    async def admit(self, start: bytes, end: bytes) -> None:
        """Checks that the caller is allowed to read a range, and waits for this node to catch up. Raises `Forbidden` if access
        is denied.
        """
        self._caller.check(self._service.needs_to_query(self._replica, commands.encode(commands.range(start, end))))
        if not self._admitted:
            try:
                await self._replica.barrier(timeout=BARRIER_S)
            except QuorateError:
                self.is_stale = True
        self._admitted.append((start, end))

    async def range(self, start: bytes, end: bytes, *, limit: int = 0, count_only: bool = False) -> RangeResult:
        """Reads keys from a range that `admit` has already authorized."""
        assert any(first <= start and (not last or b"" < end <= last) for first, last in self._admitted), (start, end)
        await asyncio.sleep(0)  # A page makes many reads, so let client requests run between them.
        query = commands.encode(commands.range(start, end, limit=limit, count_only=count_only))
        return decoding.decode_range(await self._replica.query(query, timeout=READ_S, consistency=Consistency.LOCAL))
