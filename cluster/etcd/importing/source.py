"""Reads the keys and leases of the etcd that is imported. It sends only reads, so every request can be retried."""

import asyncio
from collections.abc import AsyncIterator, Sequence

from quorate.backoff import Backoff
from quorate.cluster.etcd import status
from quorate.cluster.etcd.client import EtcdClient, ResponseTooLarge
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.kv_api import commands
from quorate.errors import QuorateError, Refused, Unavailable

PAGE_KEYS_FIRST = 8
"""The size of the first page. etcd limits a page only by its number of keys, and the size of the values is not known yet."""
PAGE_KEYS_MAX = 4_096
"""The size of the largest page. etcd counts all remaining keys for each page, so small pages are slow. However, it builds each page in
memory, and a run of large values can follow small ones without warning.
"""
PAGE_BYTES = 4 * 1_048_576
"""The size in bytes that a page should have."""
RETRIES_MAX = 4
"""The number of retries of a request, in addition to one attempt for each endpoint. With their delays, they outlast an election."""
RETRY_BACKOFF_S = Backoff(0.25, 2.0)
TRANSIENT = (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED, Code.CANCELLED)
UNBOUNDED = b"\0"
"""Stands for the first key as the start of a range, and for no upper bound as its end."""


class SourceUnavailable(Unavailable):
    """The etcd did not respond."""


class SourceRefused(Refused, is_own=True):
    """The etcd rejected a request."""


class SourceCompacted(SourceRefused, is_own=True):
    """The etcd compacted the revision that was being read."""


class Source:
    """The keys with one prefix in an etcd cluster. `clients` has one client for each endpoint, and a failure moves on to the next one."""

    def __init__(self, clients: Sequence[EtcdClient], prefix: bytes, *, timeout_s: float) -> None:
        self.prefix = prefix
        self._clients = clients
        self._client_index = 0
        self._timeout_s = timeout_s
        self._has_responded = False
        self._start, self._end = (bound or UNBOUNDED for bound in commands.prefix(prefix))

    def close(self) -> None:
        for client in self._clients:
            client.close()

    async def revision(self) -> int:
        """Returns the current revision."""
        response = await self._call("Range", pb.RangeRequest(key=self._start, count_only=True))
        return int(response.header.revision)

    async def pages(self, revision: int, *, keys_only: bool = False) -> AsyncIterator[Message]:
        """Yields the keys at a revision as RangeResponse messages, in key order."""
        request = pb.RangeRequest(key=self._start, range_end=self._end, revision=revision, limit=PAGE_KEYS_FIRST, keys_only=keys_only)
        while True:
            try:
                page = await self._call("Range", request)
            except ResponseTooLarge:
                request.limit = PAGE_KEYS_FIRST if request.limit > PAGE_KEYS_FIRST else 1
                continue
            yield page
            if not page.more or not page.kvs:
                return
            fitting_count = len(page.kvs) * PAGE_BYTES // page.ByteSize()
            request.key, request.limit = page.kvs[-1].key + b"\0", max(1, min(fitting_count, 2 * request.limit, PAGE_KEYS_MAX))

    async def remaining_s(self, lease: int) -> int:
        """Returns the remaining TTL of a lease, rounded up to whole seconds, or 0 if the lease has ended."""
        response = await self._call("LeaseTimeToLive", pb.LeaseTimeToLiveRequest(ID=lease))
        return max(0, min(int(response.TTL) + 1, int(response.grantedTTL)))

    async def _call(self, name: str, request: Message) -> Message:
        retry_index = 1 - len(self._clients)  # The retries begin once every endpoint has had its attempt.
        while True:
            index = self._client_index
            client = self._clients[index]
            try:
                response = await client.call(name, request, timeout_s=self._timeout_s)
            except RpcError as error:
                if isinstance(error, ResponseTooLarge) and name == "Range" and request.limit > 1:
                    raise
                # An etcd that has never responded is probably misnamed, so each endpoint gets only one attempt.
                if not _is_transient(error) or retry_index >= (RETRIES_MAX if self._has_responded else 0):
                    raise _explained(error, client.address) from None
            else:
                self._has_responded = True
                return response
            self._client_index = (index + 1) % len(self._clients)
            if retry_index >= 0:
                await asyncio.sleep(RETRY_BACKOFF_S.delay(retry_index))
            retry_index += 1


def _is_transient(error: RpcError) -> bool:
    return error.code in TRANSIENT or (error.code, error.message) == status.TOO_MANY_REQUESTS


def _explained(error: RpcError, address: str) -> QuorateError:
    kind = (
        SourceUnavailable if _is_transient(error) else SourceCompacted if (error.code, error.message) == status.COMPACTED else SourceRefused
    )
    return kind(f"cannot read from etcd at {address}: {error.message:.300}", status=error.message)
