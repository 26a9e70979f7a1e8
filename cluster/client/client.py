"""The cluster client, which provides keys, transactions, leases and watches and follows the leader across failovers.

Every method either returns its result or raises a QuorateError whose `definite` attribute says whether the operation may have taken effect.
Keys and values are bytes, and text is encoded as UTF-8. Timeouts are in seconds.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random, SystemRandom
from types import TracebackType
from typing import TYPE_CHECKING, cast

from quorate.clock import LoopTiming, Timing, to_ms
from quorate.cluster.client.administration import Administration
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.leader import Leader
from quorate.cluster.client.lease import Lease, LeaseRequest, renew
from quorate.cluster.client.network import Network, parse
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.sessions import SessionKeeper, nonce
from quorate.cluster.client.status import MemberStatus, NodeIdentity, NodeStatus, SnapshotInfo
from quorate.cluster.client.subscription import Subscription
from quorate.cluster.client.transaction import KeyValueTransaction
from quorate.cluster.client.watches import Watch, Watches
from quorate.cluster.client.writes import Writes
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.codes import LOCKED, PUT, SELECT
from quorate.cluster.kv_api.commands import Comparison, Operation, SortKey, Text, bounds, to_bytes
from quorate.cluster.kv_api.decoding import decode_get, decode_put
from quorate.cluster.kv_api.limits import INTEGER_MAX, KEY_BYTES_MAX, LEASE_TTL_MS_MAX, VALUE_BYTES_MAX
from quorate.cluster.kv_api.results import (
    CompactResult,
    DeleteResult,
    KeyValue,
    LeaseInfo,
    LeaseList,
    LeaseRevoked,
    PutResult,
    RangeResult,
    Stats,
    SwapResult,
    TxnResult,
)
from quorate.cluster.replicated_log import DEFAULT_GROUP, Consistency, Leadership
from quorate.cluster.security.tls.credentials import Credentials
from quorate.cluster.wire.request_limits import check_size
from quorate.cluster.wire.rpc import CLIENT_FRAME_MAX
from quorate.cluster.wire.tcp import Connect, Resolve, connect, resolve
from quorate.errors import NEEDS_ASYNC_WITH, BadRequest, Overloaded, TooLarge, Unavailable
from quorate.forks import call_in_forked_child, detect_fork
from quorate.inputs.flags import flag
from quorate.isolation import track
from quorate.protocols.core import Member, MembershipChange, MoveMember, PromoteLearner, RemoveMember
from quorate.tasks import BackgroundTasks

TIMEOUT_S = 5.0
"""The default timeout of an operation. A healthy cluster responds in milliseconds and fails over in well under a second. Five seconds is
still an acceptable wait for an interactive user.
"""
SESSION_TTL_S = 60.0
"""How long the cluster keeps the session of a client that disappeared without closing."""
CLOSE_MS_MAX = 1_000
"""The maximum time that `close` waits for the cluster to confirm that the session has ended."""
COMPATIBLE_ATTRIBUTES = "timing", "rng", "background", "kept", "at_close"
"""The names of the `Internals` fields that are also available as undocumented attributes of each client. They are kept for compatibility
with existing programs.
"""

LINEARIZABLE = Consistency.LINEARIZABLE


@dataclass(frozen=True, slots=True)
class SharedState:
    """The connections and settings that are shared by all per-group clients of one cluster."""

    network: Network
    timeout_ms: int
    """The default timeout of an operation."""
    exactly_once: bool
    spread_reads: bool
    session_ttl_ms: int
    make_nonce: Callable[[], bytes]


@dataclass(slots=True)
class Internals:
    """The client state that Quorate's coordination primitives use. This state is not public API, and it is preserved when the client is
    reopened.
    """

    timing: Timing
    """The client's clock and timers."""
    rng: Random
    """The source of unique IDs. It is the operating system, because a fork or a snapshot would copy the state of a generator."""
    background: BackgroundTasks
    """Tasks that are cancelled when the client closes."""
    last_overload: Callable[[], Overloaded | None]
    """Returns the most recent Overloaded error that made the client retry a request. After a timeout, a caller uses this error to
    distinguish a busy cluster from an outage.
    """
    kept: dict[object, object] = field(default_factory=dict)
    """State that other packages attach to the client. Each package uses its own key."""
    at_close: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Cleanup functions that run, with a time limit, when the client closes. They are skipped if the cluster is unreachable."""


class AwaitableClient:
    """An object that produces a connected client when it is awaited or entered with `async with`. It is the base class of `Client`.

    Args:
        client: The client to connect.
    """

    def __init__(self, client: "Client") -> None:
        self._client = client

    def __await__(self) -> Generator[object, None, "Client"]:
        return self._client.start().__await__()

    __enter__ = NEEDS_ASYNC_WITH

    async def __aenter__(self) -> "Client":
        return await self._client.start()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._client.close()


class Client(AwaitableClient):
    """An asynchronous client for a Quorate cluster. Use `connect` to create one.

    Creating a client does not need an event loop. The client connects on first use, or when it is awaited or entered, and is then bound to
    that event loop and process. After `close`, and in a forked child, it rejects requests until it is awaited or entered again. If its
    event loop is closed first, the client reconnects automatically.

    The client finds the leader and retries each request across failovers until the timeout expires. Keys and values are `bytes`, and a
    `str` is encoded as UTF-8. In addition to the errors that each method lists, any request can raise these errors:

    - `Unavailable`: The cluster did not respond before the timeout. Nothing was written.
    - `Uncertain` or `SessionExpired`: The outcome of a write is unknown. The write may have been applied.
    - `Overloaded`: The cluster or the client has reached a limit. Nothing was written.
    - `Forbidden`: The user is not authenticated or lacks a permission.
    - `BadRequest` or `TooLarge`: An argument is invalid or exceeds a size limit, or the client is closed.

    Args:
        endpoints: The client addresses of one or more nodes, as `"host:port,host:port"` or as an iterable. The client discovers the other
            nodes.
        timeout: The default timeout of every operation, in seconds.
        group: The replication group that receives the requests. `Client.group` returns clients for other groups that share the same
            connections.
        exactly_once: Whether writes use a session, which makes retries safe. If false, a write with an unknown outcome raises `Uncertain`
            immediately and is never retried.
        spread_reads: Whether to distribute linearizable reads across all nodes in round-robin order instead of sending them to the leader.
        only_given: Whether to disable discovery and contact only `endpoints`. Use this option to query one specific node. Requests that
            need the leader fail unless the leader is one of the endpoints.
        session_ttl: The time in seconds for which the cluster keeps the session of a client that disappears without closing.
        credentials: The credentials for a cluster that uses TLS. By default, they are read from the environment.
        timing: The clock and timers. Tests can pass a `ManualClock`.
        rng: The random number generator for backoff jitter. Intended for tests.
        resolve: The function that resolves host names. Intended for tests.
        connect: The function that opens connections. Intended for tests.
        make_nonce: The function that generates the nonce of a new session. Intended for simulations, so with this argument, unique IDs come
            from `rng` instead of the operating system.

    Example:
        ```python
        async with quorate.connect("127.0.0.1:7001") as client:
            await client.put("greeting", "hello")
            item = await client.get("greeting")
            print(item.text, item.mod_revision)
        ```
    """

    def __init__(
        self,
        endpoints: str | Iterable[str],
        *,
        timeout: float = TIMEOUT_S,
        group: str = DEFAULT_GROUP,
        exactly_once: bool = True,
        spread_reads: bool = False,
        only_given: bool = False,
        session_ttl: float = SESSION_TTL_S,
        credentials: Credentials | None = None,
        timing: Timing | None = None,
        rng: Random | None = None,
        resolve: Resolve = resolve,
        connect: Connect[Connection] = connect,
        make_nonce: Callable[[], bytes] = nonce,
    ) -> None:
        credentials = credentials or Credentials.from_environment()
        self._new_network = partial(
            Network,
            parse(endpoints, credentials),
            timing=timing or LoopTiming(),
            rng=rng or SystemRandom(),
            tasks=BackgroundTasks(),
            resolve=resolve,
            connect=connect,
            discovery_enabled=not flag("only_given", only_given),
            credentials=credentials,
        )
        exactly_once, spread_reads = flag("exactly_once", exactly_once, safe=True), flag("spread_reads", spread_reads)
        self._groups: dict[str, Client] = {group: self}
        self._initialize(
            SharedState(
                self._new_network(), to_ms(timeout, "timeout"), exactly_once, spread_reads, to_ms(session_ttl, "session_ttl"), make_nonce
            ),
            group,
        )
        call_in_forked_child(self)
        track(self)

    def _initialize(self, shared: SharedState, group: str) -> None:
        """Creates the state that is preserved when the client is reopened."""
        super().__init__(self)
        self._starts_on_enter = False
        """True if this client was created by `connect` and has not been started yet."""
        self.group_name = group
        """The name of the replication group that receives this client's requests."""
        network = shared.network
        ids = SystemRandom() if shared.make_nonce is nonce else network.rng
        self._internals = Internals(network.timing, ids, network.tasks, lambda: self._requests.last_overload)
        for name in COMPATIBLE_ATTRIBUTES:
            setattr(self, name, getattr(self._internals, name))
        self._use_network(shared)

    if not TYPE_CHECKING:  # Hidden from type checkers, which accept an assignment to any attribute of a class that defines __setattr__.

        def __setattr__(self, name: str, value: object) -> None:
            """Forwards an assignment to one of COMPATIBLE_ATTRIBUTES to the client's Internals."""
            super().__setattr__(name, value)
            if name in COMPATIBLE_ATTRIBUTES and hasattr(self, "_internals"):
                setattr(self._internals, name, value)

    def _use_network(self, shared: SharedState) -> None:
        """Creates the state that depends on the client's connections. This state is discarded when the client closes."""
        group = self.group_name
        self._shared = shared
        self._network = network = shared.network
        self._timeout_ms = shared.timeout_ms
        self._leader = Leader(network, group)
        self._requests = requests = Requests(network, self._leader, group)
        self._sessions = SessionKeeper(
            requests, exactly_once=shared.exactly_once, ttl_ms=shared.session_ttl_ms, make_nonce=shared.make_nonce
        )
        self._writes = Writes(requests, self._sessions)
        self._propose = self._writes.propose
        self._now_ms = network.timing.now_ms
        self._watches = Watches(requests)

    @property
    def _administration(self) -> Administration:
        self._reopen_if_loop_closed()
        return Administration(self._requests)

    def __repr__(self) -> str:
        return f"<Client {self._network.describe()}>"

    async def start(self, *, timeout: float | None = None) -> "Client":
        """Connects to the cluster, and reopens the client if it is closed. Awaiting the client has the same effect.

        This method waits for the leader. If the client was created with `only_given=True`, it waits for any endpoint instead. If nodes
        respond but no leader is elected before the timeout, the method still succeeds.

        Args:
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            This client.

        Raises:
            Unavailable: No node responded before the timeout. The message describes the state of each endpoint.
        """
        self._reopen_if_loop_closed()
        self._reopen_if_closed()
        try:
            await (self._leader.wait if self._network.discovery_enabled else self._leader.any_node)(self._deadline_ms(timeout))
        except BaseException as error:
            if not isinstance(error, Unavailable) or not self._network.is_responsive:
                self.abort()  # No node responded, or the call was cancelled. The caller never receives the client and cannot close it.
                await self._network.tasks.close()
                raise
        self._starts_on_enter = False
        return self

    async def __aenter__(self) -> "Client":
        self._reopen_if_loop_closed()
        return await self.start() if self._starts_on_enter or self._network.is_closed else self

    def _reopen_if_loop_closed(self) -> None:
        """Replaces the client's connections if their event loop was closed while the client was still open. This happens, for example,
        between two `asyncio.run` calls. Raises BadRequest if that loop is running, and the caller is on another one.
        """
        detect_fork()
        network = self._network
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            running = None
        if network.loop is running or network.loop is None or network.is_closed:
            return
        if running is not None and network.loop.is_running():
            raise BadRequest("this client belongs to the event loop of another thread; create a client in each loop, or use quorate.sync")
        if network.loop.is_closed():
            network.leave_to_parent()  # Releases the sockets without using their loop.
            self._reopen_if_closed()

    def _reopen_if_closed(self) -> None:
        if self._network.is_closed:
            shared = replace(self._shared, network=self._new_network())
            shared.network.is_shared = len(self._groups) > 1
            for client in self._groups.values():
                client._use_network(shared)

    async def close(self) -> None:
        """Closes the sessions, stops the background tasks and closes the connections. Requests that are in flight fail."""
        self._reopen_if_loop_closed()
        await asyncio.gather(*(client._end_session() for client in self._groups.values()))
        self.abort()
        await self._network.tasks.close()

    async def _end_session(self) -> None:
        is_reachable = self._leader.connection is not None and not self._network.is_closed
        if is_reachable and self._internals.at_close:
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_MS_MAX / 1000):
                    await asyncio.gather(*(close() for close in self._internals.at_close))
        await self._sessions.close(self._now_ms() + CLOSE_MS_MAX if is_reachable else 0)

    def abort(self) -> None:
        """Closes the connections without notifying the cluster. Call `close` afterwards to stop the background tasks."""
        detect_fork()
        self._network.close()
        for client in self._groups.values():
            client._leader.close()

    def _on_forked(self) -> None:
        """Detaches the client from its connections in a forked child process. The client then has no leader or session, and rejects every
        request.
        """
        loop = self._network.loop
        self._network.rng.seed()
        if loop is None:  # The client has not connected yet, so the child can use it.
            return
        for client in self._groups.values():
            client._leader.connection = client._sessions.current = None
            client._watches.leave_to_parent()
        self._network.leave_to_parent()
        with suppress(RuntimeError):  # The loop is closed, or it ran in a thread that does not exist in the child.
            loop.call_soon(self._abort_if_closed)  # Fails the pending requests if the child runs the inherited loop.

    def _abort_if_closed(self) -> None:
        if self._network.is_closed:  # If the network is open, the child process has already reopened the client.
            self.abort()

    def group(self, name: str) -> "Client":
        """Returns the client for another replication group. It shares this client's connections.

        Repeated calls with the same name return the same object. Closing this client also closes the group's client. Closing the group's
        client only ends its session.

        Args:
            name: The name of the group. If no node hosts the group, it has no leader and its requests raise `Unavailable`.
        """
        if name not in self._groups:
            self._network.is_shared = True
            self._groups[name] = GroupClient(self, name)
        return self._groups[name]

    # Keys

    async def put(
        self,
        key: Text,
        value: Text,
        *,
        lease: "Lease | int" = 0,
        keep_lease: bool = False,
        keep_value: bool = False,
        must_exist: bool = False,
        previous: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Sets the value of a key. The write is applied at most once, even if the client retries it.

        Args:
            key: The key, from 1 to 4,096 bytes long.
            value: The value, at most 1.5 MiB. The limit is 1 MiB until an upgrade from release 0.2.0 is finished.
            lease: The lease to attach the key to, or its ID. With 0, the key has no lease.
            keep_lease: Whether the key keeps its current lease. If true, `lease` is ignored.
            keep_value: Whether the key keeps its current value. If true, `value` is used only if the key does not exist.
            must_exist: Whether to refuse the write if the key does not exist.
            previous: Whether to return the key-value pair that is replaced.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The revision of the write and, if requested, the previous key-value pair.

        Raises:
            KeyNotFound: `must_exist` is true and the key does not exist.
            LeaseNotFound: The lease has expired, was revoked, or was never granted.
            LimitReached: The lease already has 10,000 keys.
            KeyLocked: A distributed transaction kept a key locked until the timeout expired.
        """
        if lease or keep_lease or previous or keep_value or must_exist:
            operation = commands.put(
                key,
                _value(value),
                lease=_lease_id(lease),
                keep_lease=keep_lease,
                keep_value=keep_value,
                must_exist=must_exist,
                previous=previous,
            )
            if isinstance(operation, commands.Extended):
                [written] = (await self.transaction([], [operation], timeout=timeout)).results
                return cast(PutResult, written)
        else:  # Inlines commands.put, because most requests are plain puts.
            if type(key) is str and len(key) <= KEY_BYTES_MAX:
                key = key.encode()
            if type(value) is str and len(value) <= VALUE_BYTES_MAX:
                value = value.encode()
            if type(key) is not bytes or type(value) is not bytes or len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
                key, value = to_bytes(key), _value(value)
            operation = (PUT, key, value)
        self._reopen_if_loop_closed()
        deadline_ms = self._now_ms() + (self._timeout_ms if timeout is None else to_ms(timeout, "timeout"))
        command = commands.encode(operation)
        result = await self._propose(command, deadline_ms)
        if result[1] == LOCKED:
            result = await self._writes.retry_while_locked(command, result, deadline_ms)
        return decode_put(result)

    async def get(
        self, key: Text, *, revision: int = 0, consistency: Consistency = LINEARIZABLE, timeout: float | None = None
    ) -> KeyValue | None:
        """Reads a key.

        Args:
            key: The key.
            revision: The revision to read at, or 0 for the current revision.
            consistency: The consistency level of the read.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The key-value pair, or `None` if the key does not exist.

        Raises:
            Compacted: The revision has been compacted.
            FutureRevision: The revision does not exist yet.
        """
        return decode_get(await self._read(commands.get(key, revision=revision), consistency, timeout)).item

    async def range(
        self,
        start: Text = "",
        end: Text = "",
        *,
        prefix: Text | None = None,
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        count_only: bool = False,
        descending: bool = False,
        sort_by: SortKey = "key",
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
        consistency: Consistency = LINEARIZABLE,
        timeout: float | None = None,
    ) -> RangeResult:
        """Reads the keys in the range `[start, end)`, or the keys with a prefix. By default, they are in key order.

        A response contains at most 5,000 items or 1 MiB. If keys were omitted, `more` is true in the result. Use `scan` to read a range of
        any size.

        A read that sorts or filters is never truncated, except by `limit`. It examines the whole range, which can have at most 10,000 keys.

        Args:
            start: The first key of the range.
            end: The exclusive end of the range. If it is empty, the range has no upper bound.
            prefix: A key prefix. It cannot be combined with `start` or `end`.
            limit: The maximum number of items, or 0 for as many as fit in one response.
            revision: The revision to read at, or 0 for the current revision.
            keys_only: Whether to return the items with empty values.
            count_only: Whether to return only the number of keys and no items.
            descending: Whether to return the items in descending order.
            sort_by: The attribute to sort by: `"key"`, `"version"`, `"create_revision"`, `"mod_revision"` or `"value"`. Ties are in
                ascending key order.
            min_mod_revision: Omit the keys that were last modified before this revision. With 0, this filter is off, as are the next three.
            max_mod_revision: Omit the keys that were last modified after this revision.
            min_create_revision: Omit the keys that were created before this revision.
            max_create_revision: Omit the keys that were created after this revision.
            consistency: The consistency level of the read.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The key-value pairs and the total number of keys in the range. The total includes the keys that a filter omits.

        Raises:
            TooLarge: A read that sorts or filters has more than 10,000 keys in its range, or a result of more than 3.5 MiB.
            Compacted: The revision has been compacted.
            FutureRevision: The revision does not exist yet.
        """
        query = commands.range(
            start,
            end,
            prefix=prefix,
            limit=limit,
            revision=revision,
            keys_only=keys_only,
            count_only=count_only,
            descending=descending,
            sort_by=sort_by,
            min_mod_revision=min_mod_revision,
            max_mod_revision=max_mod_revision,
            min_create_revision=min_create_revision,
            max_create_revision=max_create_revision,
        )
        decode = decoding.decode_selection if query[0] == SELECT else decoding.decode_range
        return decode(await self._read(query, consistency, timeout))

    async def scan(
        self,
        start: Text = "",
        end: Text = "",
        *,
        prefix: Text | None = None,
        revision: int = 0,
        consistency: Consistency = LINEARIZABLE,
        timeout: float | None = None,
    ) -> AsyncIterator[KeyValue]:
        """Iterates over a range of any size. The keys are fetched in pages, and all pages are read at the same revision.

        Args:
            start: The first key of the range.
            end: The exclusive end of the range. If it is empty, the range has no upper bound.
            prefix: A key prefix. It cannot be combined with `start` or `end`.
            revision: The revision to read at, or 0 for the revision that is current when the scan starts.
            consistency: The consistency level of the read.
            timeout: The timeout for each page, in seconds. Defaults to the client's timeout.

        Yields:
            The key-value pairs in key order.

        Raises:
            Compacted: The revision was compacted before or during the scan.
            FutureRevision: The revision does not exist yet.
        """
        low, high = bounds(start, end, prefix)
        while True:
            page = decoding.decode_range(await self._read(commands.range(low, high, revision=revision), consistency, timeout))
            for item in page.items:
                yield item
            if not page.more or not page.items:
                return
            low, revision = page.items[-1].key + b"\0", revision or page.revision

    async def delete(self, key: Text, *, previous: bool = False, timeout: float | None = None) -> DeleteResult:
        """Deletes a key. Deleting a key that does not exist is not an error.

        Args:
            key: The key.
            previous: Whether to return the deleted key-value pair.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            A result whose `deleted` field is 1 if the key existed and 0 otherwise.

        Raises:
            KeyLocked: A distributed transaction kept a key locked until the timeout expired.
        """
        return decoding.decode_delete(await self._write(commands.delete(key, previous=previous), timeout))

    async def delete_range(
        self, start: Text, end: Text, *, limit: int = 0, previous: bool = False, timeout: float | None = None
    ) -> DeleteResult:
        """Deletes the keys in the range `[start, end)` atomically, in one revision.

        Args:
            start: The first key of the range.
            end: The exclusive end of the range. If it is empty, the range has no upper bound.
            limit: The maximum number of keys to delete, or 0 to delete all of them. Values above 10,000 are reduced to 10,000.
            previous: Whether to return the deleted key-value pairs.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The number of deleted keys, and whether keys remain in the range.

        Raises:
            TooLarge: The previous pairs exceed 10,000 keys or 4 MiB, or there are over 10,000 keys during an upgrade. Use `limit`.
            KeyLocked: A distributed transaction kept a key locked until the timeout expired.
        """
        return decoding.decode_delete(await self._write(commands.delete_range(start, end, limit=limit, previous=previous), timeout))

    async def delete_prefix(self, prefix: Text, *, limit: int = 0, previous: bool = False, timeout: float | None = None) -> DeleteResult:
        """Deletes the keys with a prefix atomically, in one revision.

        Args:
            prefix: The key prefix.
            limit: The maximum number of keys to delete, or 0 to delete all of them. Values above 10,000 are reduced to 10,000.
            previous: Whether to return the deleted key-value pairs.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The number of deleted keys, and whether keys with the prefix remain.

        Raises:
            TooLarge: The previous pairs exceed 10,000 keys or 4 MiB, or there are over 10,000 keys during an upgrade. Use `limit`.
            KeyLocked: A distributed transaction kept a key locked until the timeout expired.
        """
        return decoding.decode_delete(
            await self._write(commands.delete_range(prefix=to_bytes(prefix), limit=limit, previous=previous), timeout)
        )

    async def compare_and_swap(
        self, key: Text, *, expected: Text | int | None, value: Text | None, lease: "Lease | int" = 0, timeout: float | None = None
    ) -> SwapResult:
        """Atomically sets or deletes a key if the key is in the expected state.

        Args:
            key: The key.
            expected: The expected value (`bytes` or `str`), the expected `mod_revision` (`int`), or `None` if the key must not exist.
            value: The new value, or `None` to delete the key.
            lease: The lease to attach the key to, or its ID. With 0, the key has no lease.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            Whether the swap succeeded, and the current key-value pair. A failed comparison does not raise an error.

        Raises:
            LeaseNotFound: The lease has expired, was revoked, or was never granted.
            KeyLocked: A distributed transaction kept a key locked until the timeout expired.
        """
        return decoding.decode_swap(await self._write(commands.compare_and_swap(key, expected, value, lease=_lease_id(lease)), timeout))

    async def transaction(
        self,
        comparisons: list[Comparison],
        then: list[Operation],
        otherwise: list[Operation] | None = None,
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """Runs `then` if all comparisons are true, and `otherwise` if any is false. The transaction is atomic and creates at most one
        revision.

        Build the comparisons and operations with the functions in `quorate.txn`.

        Args:
            comparisons: The conditions to evaluate.
            then: The operations to run if all conditions are true.
            otherwise: The operations to run if any condition is false.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            Whether the conditions were true, and the result of each operation that ran.

        Raises:
            TooLarge: The transaction has more than 512 comparisons and operations in total, or it exceeds a size limit.
            KeyNotFound: A put with `must_exist` refers to a key that does not exist.
            LeaseNotFound: A put refers to a lease that does not exist.
            Compacted: A read refers to a revision that has been compacted.
            FutureRevision: A read refers to a revision that does not exist yet.
            KeyLocked: A distributed transaction kept a key locked until the timeout expired.
        """
        check_size((comparisons, then, otherwise), "the transaction")
        return decoding.decode_transaction(await self._write(commands.transaction(comparisons, then, otherwise), timeout))

    def txn(self, *, timeout: float | None = None) -> KeyValueTransaction:
        """Returns a builder for a transaction, used as `await client.txn().when(...).then(...).otherwise(...).commit()`.

        Args:
            timeout: The timeout of the commit, in seconds. Defaults to the client's timeout.
        """
        return KeyValueTransaction(lambda comparisons, then, otherwise: self.transaction(comparisons, then, otherwise, timeout=timeout))

    async def compact(self, revision: int, *, timeout: float | None = None) -> CompactResult:
        """Discards the history before a revision. Reads at that revision and watches that start after it still work.

        Args:
            revision: The oldest revision that remains readable.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The current revision and the compacted revision.

        Raises:
            Compacted: The history has already been compacted beyond the revision.
            FutureRevision: The revision does not exist yet.
        """
        return decoding.decode_compact(await self._write(commands.compact(revision), timeout))

    # Leases

    def lease(self, *, ttl: float, id: int = 0, timeout: float | None = None) -> LeaseRequest:
        """Requests a lease that the client keeps alive in the background.

        Args:
            ttl: The time to live in seconds, from 0.1 seconds to one year.
            id: The lease ID, which must be at least 2**53. With 0, the cluster assigns an ID.
            timeout: The timeout in seconds for granting the lease and for its `keep_alive` and `revoke` methods. Defaults to the client's
                timeout.

        Returns:
            A request that grants the lease when it is awaited or entered. With `async with`, the lease is revoked when the block exits.

        Example:
            ```python
            async with client.lease(ttl=10) as lease:
                await client.put("workers/a", "ready", lease=lease)
            ```
        """
        timeout_ms = self._timeout_ms if timeout is None else to_ms(timeout, "timeout")
        self._reopen_if_loop_closed()
        return LeaseRequest(
            to_ms(ttl, "ttl", seconds_max=LEASE_TTL_MS_MAX / 1000),
            id=id,
            requests=self._requests,
            writes=self._writes,
            timeout_ms=timeout_ms,
        )

    async def keep_alive(self, id: int, *, timeout: float | None = None) -> int:
        """Renews a lease once. Leases from `lease` are renewed automatically and do not need this method.

        Args:
            id: The lease ID.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The remaining time to live in milliseconds.

        Raises:
            LeaseNotFound: The lease has expired, was revoked, or was never granted.
        """
        self._reopen_if_loop_closed()
        return await renew(self._requests, id, self._deadline_ms(timeout))

    async def revoke_lease(self, id: int, *, timeout: float | None = None) -> LeaseRevoked:
        """Revokes a lease and deletes the keys that are attached to it.

        Args:
            id: The lease ID.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The store revision and the number of deleted keys.

        Raises:
            LeaseNotFound: The lease has expired, was revoked, or was never granted.
            KeyLocked: A distributed transaction kept a key locked until the timeout expired.
        """
        return decoding.decode_lease_revoke(await self._write(commands.lease_revoke(id), timeout))

    async def lease_info(self, id: int, *, keys: bool = False, timeout: float | None = None) -> LeaseInfo:
        """Returns the TTL of a lease and the number of keys that are attached to it.

        Args:
            id: The lease ID.
            keys: Whether to list the attached keys as well.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Raises:
            LeaseNotFound: The lease has expired, was revoked, or was never granted.
        """
        return decoding.decode_lease(await self._read(commands.lease(id, keys=keys), LINEARIZABLE, timeout))

    async def leases(self, *, after: int = 0, timeout: float | None = None) -> LeaseList:
        """Returns up to 5,000 lease IDs in ascending order.

        Args:
            after: Only IDs greater than this value are returned. Pass the last ID of a page to get the next page.
            timeout: The timeout in seconds. Defaults to the client's timeout.
        """
        return decoding.decode_leases(await self._read(commands.leases(after=after), LINEARIZABLE, timeout))

    async def stats(self, *, consistency: Consistency = LINEARIZABLE, timeout: float | None = None) -> Stats:
        """Returns the size and the revisions of the key-value store.

        Args:
            consistency: The consistency level of the read.
            timeout: The timeout in seconds. Defaults to the client's timeout.
        """
        return decoding.decode_stats(await self._read(commands.stats(), consistency, timeout))

    # Watches

    def watch(
        self,
        key: Text | None = None,
        *,
        prefix: Text | None = None,
        start: Text = "",
        end: Text = "",
        from_revision: int = 0,
        previous: bool = False,
        from_leader: bool = False,
        timeout: float | None = None,
    ) -> Watch:
        """Watches a key, a prefix or a range for changes. If none of these is given, all keys are watched.

        Each change is delivered exactly once and in order, even across failovers. The watch starts when it is entered with `async with` or
        first iterated. Use `async with` to ensure that the watch sees the changes that your next statements make.

        Args:
            key: A single key to watch.
            prefix: A key prefix to watch.
            start: The first key of the range.
            end: The exclusive end of the range. If it is empty, the range has no upper bound.
            from_revision: The first revision to deliver, or 0 to deliver only changes made after the watch starts.
            previous: Whether each event includes the previous key-value pair.
            from_leader: Whether the leader serves the watch. The leader learns of changes first. By default, watches are distributed across
                the nodes.
            timeout: The timeout for starting the watch, in seconds. Defaults to the client's timeout.

        Returns:
            An asynchronous iterator of `WatchEvent` objects. It raises `Compacted` if the revision that it needs has been compacted.

        Raises:
            BadRequest: More than one of a key, a prefix and a range is given, or `from_revision` is invalid.

        Example:
            ```python
            async with client.watch(prefix="config/") as watch:
                async for event in watch:
                    print(event.key, event.current)
            ```
        """
        if key is not None and (prefix is not None or start or end):
            raise BadRequest("cannot watch both a key and a range: pass either `key`, or `prefix`, or `start` and `end`")
        low, high = bounds(start, end, prefix) if key is None else commands.single(to_bytes(key))
        if type(from_revision) is bool or not isinstance(from_revision, int) or from_revision > INTEGER_MAX:
            raise BadRequest(f"from_revision must be an integer from 0 to 2**63 - 1, got {from_revision!r:.40}")
        timeout_ms = self._timeout_ms if timeout is None else to_ms(timeout, "timeout")
        self._reopen_if_loop_closed()
        return Watch(
            self._watches, low, high, from_revision=from_revision, previous=previous, from_leader=from_leader, timeout_ms=timeout_ms
        )

    # Cluster administration

    async def status(self, node: str | None = None, *, timeout: float | None = None) -> NodeStatus:
        """Returns the status of a node, including its view of the members.

        Args:
            node: The name or client address of the node. Defaults to the leader, or to any reachable node if there is no leader.
            timeout: The timeout in seconds. Defaults to the client's timeout.
        """
        return await self._administration.status(node, self._deadline_ms(timeout))

    async def members(self, *, timeout: float | None = None) -> tuple[MemberStatus, ...]:
        """Returns the members of the group, as reported by the leader.

        Args:
            timeout: The timeout in seconds. Defaults to the client's timeout.
        """
        return await self._administration.members(self._deadline_ms(timeout))

    async def identity(self, node: str, *, timeout: float | None = None) -> NodeIdentity:
        """Returns the identity of a node. The node does not have to be a cluster member yet.

        Args:
            node: The name or client address of the node.
            timeout: The timeout in seconds. Defaults to the client's timeout.
        """
        return await self._administration.identity(node, self._deadline_ms(timeout))

    async def add_member(
        self,
        name: str,
        *,
        peer_address: str,
        client_address: str,
        number: int = 0,
        storage: str = "",
        promote: bool = True,
        timeout: float | None = None,
    ) -> Member:
        """Adds a running node to the group as a learner.

        Args:
            name: The name of the node.
            peer_address: The `host:port` address at which other nodes reach the node.
            client_address: The `host:port` address at which clients reach the node.
            number: The member number. With 0, the next unused number is assigned.
            storage: The storage ID of the node's data directory. By default, it is requested from the node.
            promote: Whether the learner is automatically promoted to a voter once it has caught up.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The member that was added.

        Raises:
            ChangeRefused: The node is already a member, it has data from another cluster, or the leader rejected the change.
            Uncertain: No response arrived. Check the member list before retrying.
        """
        member = Member(name, number, storage, voter=False, promote=promote, peer_address=peer_address, client_address=client_address)
        return await self._administration.add(member, self._deadline_ms(timeout))

    async def promote_member(self, name: str, *, timeout: float | None = None) -> None:
        """Promotes a learner to a voter.

        Args:
            name: The name of the learner.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Raises:
            ChangeRefused: The learner has not caught up, or the leader rejected the change for another reason.
            Uncertain: No response arrived. Check the member list before retrying.
        """
        await self._administration.reconfigure(PromoteLearner(name), self._deadline_ms(timeout))

    async def remove_member(self, name: str, *, timeout: float | None = None) -> None:
        """Removes a member from the group.

        Args:
            name: The name of the member.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Raises:
            ChangeRefused: The leader rejected the change.
            Uncertain: No response arrived. Check the member list before retrying.
        """
        await self._administration.reconfigure(RemoveMember(name), self._deadline_ms(timeout))

    async def move_member(self, name: str, *, peer_address: str = "", client_address: str = "", timeout: float | None = None) -> None:
        """Updates the addresses of a member. A change in the default group is propagated to all other groups.

        Args:
            name: The name of the member.
            peer_address: The new peer address, or an empty string to keep the current one.
            client_address: The new client address, or an empty string to keep the current one.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Raises:
            ChangeRefused: The leader rejected the change.
            Uncertain: No response arrived. Check the member list before retrying.
        """
        await self._administration.reconfigure(MoveMember(name, peer_address, client_address), self._deadline_ms(timeout))

    async def replace_member(self, name: str, *, storage: str = "", timeout: float | None = None) -> Member:
        """Replaces a member that has lost its disk. The node is removed, added again as a learner, and promoted once it has caught up.

        Args:
            name: The name of the member.
            storage: The storage ID of the new data directory. By default, it is requested from the node.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            The member that was added.

        Raises:
            BadRequest: The group has no member with this name.
            ChangeRefused: The node still has its original disk, or the leader rejected the change.
            Uncertain: No response arrived. Check the member list before retrying.
        """
        return await self._administration.replace(name, storage, self._deadline_ms(timeout))

    async def transfer_leadership(self, *, to: str = "", timeout: float | None = None) -> None:
        """Transfers leadership to another voter and waits until the transfer is complete.

        Args:
            to: The name of the new leader. Defaults to the voter with the most up-to-date log.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Raises:
            ChangeRefused: The leader rejected the transfer.
            Uncertain: No response arrived. Check which node is the leader before retrying.
        """
        await self._administration.transfer(to, self._deadline_ms(timeout))

    async def snapshot(self, node: str | None = None, *, timeout: float | None = None) -> SnapshotInfo:
        """Takes a snapshot of the group's state on one node.

        Args:
            node: The name or client address of the node. Defaults to the leader.
            timeout: The timeout in seconds. Defaults to the client's timeout.

        Returns:
            A description of the snapshot.
        """
        return await self._administration.snapshot(node, self._deadline_ms(timeout))

    # Custom services

    async def call(self, method: str, *params: object, timeout: float | None = None, repeatable: bool = False) -> object:
        """Calls an RPC method of a service on the leader of this group.

        Args:
            method: The name of the method.
            *params: The parameters, which must be serializable with MessagePack.
            timeout: The timeout in seconds. Defaults to the client's timeout.
            repeatable: Whether the method is idempotent. If true, the call is retried until the timeout expires. Otherwise it is retried
                only if the previous attempt definitely had no effect.

        Returns:
            The result of the method.

        Raises:
            Uncertain: No response arrived, and the method may have been executed.
        """
        check_size(params, "the request", CLIENT_FRAME_MAX)
        self._reopen_if_loop_closed()
        if repeatable:
            return await self._requests.to_leader(method, params, self._deadline_ms(timeout))
        return await self._requests.to_leader_once(method, params, self._deadline_ms(timeout), advice="check whether it took effect")

    def notify(self, method: str, *params: object) -> None:
        """Calls an RPC method of a service on the leader of this group without waiting for a response.

        No error is reported if the call is lost or if the client is not connected to a leader.

        Args:
            method: The name of the method.
            *params: The parameters, which must be serializable with MessagePack.
        """
        check_size(params, "the request", CLIENT_FRAME_MAX)
        if self._leader.connection is not None:
            self._leader.connection.notify(method, params)

    async def ask(self, node: str, method: str, *params: object, timeout: float | None = None, keep_connection: bool = False) -> object:
        """Calls an RPC method of a service on a specific node. The call is not retried.

        Args:
            node: The name or client address of the node.
            method: The name of the method.
            *params: The parameters, which must be serializable with MessagePack.
            timeout: The timeout in seconds. Defaults to the client's timeout.
            keep_connection: Whether to wait for an unresponsive node until the timeout expires. By default, the connection is closed if the
                node sends nothing for about one second.

        Returns:
            The result of the method.

        Raises:
            Unavailable: The node did not respond. The method may still have been executed.
        """
        check_size(params, "the request", CLIENT_FRAME_MAX)
        return await self._administration.ask(node, method, params, self._deadline_ms(timeout), keep_connection=keep_connection)

    def subscribe(self, method: str, *params: object, end: str, timeout: float | None = None) -> Subscription:
        """Subscribes to the notifications of a service on the leader of this group.

        Args:
            method: The RPC method that starts the subscription. It receives a subscription ID followed by `params`. The service must send
                its notifications under the same method name, with the ID as the first parameter.
            *params: The parameters, which must be serializable with MessagePack.
            end: The RPC method that ends the subscription. It is called with the subscription ID when the `async with` block exits.
            timeout: The timeout for starting the subscription, in seconds. Defaults to the client's timeout.

        Returns:
            A subscription. Enter it with `async with`, and then iterate over it with `async for`.
        """
        check_size(params, "the request", CLIENT_FRAME_MAX)
        self._reopen_if_loop_closed()
        return Subscription(self._requests, method, params, end, self._timeout_ms if timeout is None else to_ms(timeout, "timeout"))

    # The replicated log

    async def propose(self, command: bytes, *, timeout: float) -> bytes:
        """Proposes a command to the group's state machine and waits until it is applied. The command is applied at most once.

        Args:
            command: The encoded command.
            timeout: The timeout in seconds.

        Returns:
            The result that the state machine returned.
        """
        self._reopen_if_loop_closed()
        return await self._propose(command, self._deadline_ms(timeout))

    async def query(self, query: bytes, *, timeout: float, consistency: Consistency = LINEARIZABLE) -> bytes:
        """Runs a read-only query on the group's state machine.

        Args:
            query: The encoded query.
            timeout: The timeout in seconds.
            consistency: The consistency level of the read.

        Returns:
            The result that the state machine returned.
        """
        check_size(query, "the query", CLIENT_FRAME_MAX)
        self._reopen_if_loop_closed()
        return await self._requests.query(consistency, query, self._deadline_ms(timeout), spread=self._shared.spread_reads)

    async def reconfigure(self, change: MembershipChange, *, timeout: float) -> None:
        """Makes one membership change and waits until it takes effect.

        Args:
            change: The membership change.
            timeout: The timeout in seconds.

        Raises:
            ChangeRefused: The change was rejected.
            Uncertain: No response arrived. Check the member list before retrying.
        """
        await self._administration.reconfigure(change, self._deadline_ms(timeout))

    async def leadership(self) -> AsyncIterator[Leadership]:
        """Reports the current term of the group, and then each new term that the client observes.

        Yields:
            A `Leadership` for each term. `is_leader` is always false, because a client is not a member.
        """
        self._reopen_if_loop_closed()
        async for term in self._leader.terms():
            yield Leadership(term, False)

    # Helpers

    def _deadline_ms(self, timeout: float | None) -> int:
        return self._now_ms() + (self._timeout_ms if timeout is None else to_ms(timeout, "timeout"))

    async def _write(self, command: Operation, timeout: float | None) -> bytes:
        self._reopen_if_loop_closed()
        deadline_ms, encoded = self._deadline_ms(timeout), commands.encode(command)
        result = await self._propose(encoded, deadline_ms)
        return await self._writes.retry_while_locked(encoded, result, deadline_ms) if result[1] == LOCKED else result

    async def _read(self, query: Operation, consistency: Consistency, timeout: float | None) -> bytes:
        self._reopen_if_loop_closed()
        return await self._requests.query(consistency, commands.encode(query), self._deadline_ms(timeout), spread=self._shared.spread_reads)


class GroupClient(Client):
    """The client for an additional replication group. It shares the connections of the client on which `Client.group` was called."""

    def __init__(self, first: Client, group: str) -> None:
        self._first = first
        self._initialize(first._shared, group)

    async def start(self, *, timeout: float | None = None) -> Client:
        """Reopens the client that owns the connections if that client is closed, and then waits for this group's leader."""
        if self._network.is_closed:
            await self._first.start(timeout=timeout)
        return await super().start(timeout=timeout)

    async def close(self) -> None:
        """Closes this group's session."""
        await self._end_session()

    def abort(self) -> None:
        """Does nothing, because the connections belong to the client on which `Client.group` was called."""

    def group(self, name: str) -> Client:
        return self._first.group(name)


def internals_of(client: Client) -> Internals:
    """Returns the client's internal interface, which only Quorate's own packages use."""
    return client._internals


def _value(value: Text) -> bytes:
    if isinstance(value, bytes | str) and len(value) > VALUE_BYTES_MAX:
        raise TooLarge(f"value must be at most {VALUE_BYTES_MAX} bytes, got {len(value)} bytes")
    return to_bytes(value)


def _lease_id(lease: "Lease | int") -> int:
    if not isinstance(lease, int | Lease):
        raise BadRequest(f"lease must be a Lease or a lease ID, got {lease!r:.40}")
    return lease if isinstance(lease, int) else lease.id
