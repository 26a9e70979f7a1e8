"""The client through which a node's HTTP handlers use the coordinator's log.

On the leader, a request goes straight to the replica. If that fails, or on any other node, it takes the way of every client, with retries.
That is safe because all requests are idempotent.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from msgpack import unpackb

from quorate.cluster.client.client import TIMEOUT_S
from quorate.cluster.client.requests import RETRYABLE
from quorate.cluster.node.member_client import MemberClient
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.replica import call_locally
from quorate.cluster.wire.methods import Method
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.encoding import Record, Request
from quorate.transactions.model.records import GROUP, pack


class NodeLog(Administration):
    """`methods` are those of the coordinator's service. Raises Unavailable while this node does not know the cluster's members."""

    def __init__(self, node: HostingNode, methods: Mapping[str, Method]) -> None:
        client = MemberClient(node, GROUP, TIMEOUT_S, exactly_once=False)
        super().__init__(client)
        self._node = node
        self._methods = methods
        node.start(_close_at_stop(client))

    async def _call(self, method: str, *params: object, timeout: float) -> Any:
        if self._node.replica(GROUP).is_leader:
            handler = self._methods[method].handler
            with suppress(*RETRYABLE):
                return await call_locally(timeout, lambda responder, id: handler(responder, id, *params))
        return await super()._call(method, *params, timeout=timeout)

    async def ask[R: Record](self, query: Request[R], timeout: float) -> R:
        if (replica := self._node.replica(GROUP)).is_leader:
            with suppress(*RETRYABLE):
                return query.result(unpackb(await replica.query(pack(query.row), timeout=timeout)))
        return await super().ask(query, timeout)

    async def dtm_decision(self, gid: str, wait_s: float) -> int | None:
        """Waits up to `wait_s` seconds for the end of a transaction of dtm's protocol. Returns its `State`, or None if that is unknown."""
        state: int | None = await self._call("transactions_settled", gid, int(wait_s * 1000), timeout=wait_s + TIMEOUT_S)
        return state


async def _close_at_stop(client: MemberClient) -> None:
    async with client:
        await asyncio.Event().wait()
