"""The client of a cluster: keys, transactions, leases and watches, over whichever node leads.

The rule: every method either returns what happened, or raises a QuorateError that says with `definite` whether it may have
happened. Keys and values are bytes; text is sent as UTF-8. Timeouts are in seconds.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from random import Random
from types import TracebackType
from typing import TYPE_CHECKING

from quorate.clock import LoopTiming, Timing, to_ms
from quorate.cluster.client.administration import Administration
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.leader import Leader
from quorate.cluster.client.lease import Lease, LeaseRequest, renew
from quorate.cluster.client.network import Network, parse
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.scheduling import BackgroundTasks
from quorate.cluster.client.sessions import SessionKeeper, nonce
from quorate.cluster.client.status import MemberStatus, NodeIdentity, NodeStatus, SnapshotInfo
from quorate.cluster.client.subscription import Subscription
from quorate.cluster.client.transaction import KeyValueTransaction
from quorate.cluster.client.watches import Watch, Watches
from quorate.cluster.client.writes import Writes
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.codes import LOCKED, PUT
from quorate.cluster.kv_api.commands import Comparison, Operation, Text, bounds, to_bytes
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
from quorate.errors import BadRequest, Overloaded, TooLarge, Unavailable
from quorate.forks import call_in_forked_child
from quorate.protocols.core import Member, MembershipChange, MoveMember, PromoteLearner, RemoveMember

TIMEOUT_S = 5.0
"""A healthy cluster answers in milliseconds and fails over in well under a second; a person waits five."""
SESSION_TTL_S = 60.0
"""How long the cluster remembers a client that has gone without closing."""
CLOSE_MS_MAX = 1_000
"""Closing tells the cluster that the session has ended, but does not wait long for it."""
COMPATIBLE_ATTRIBUTES = "timing", "rng", "background", "kept", "at_close"
"""These fields of Internals are also undocumented attributes of each client, because existing programs may use them."""

LINEARIZABLE = Consistency.LINEARIZABLE


@dataclass(frozen=True, slots=True)
class Shared:
    """What the clients of several groups of one cluster share."""

    network: Network
    timeout_ms: int
    """Of an operation that names none."""
    exactly_once: bool
    spread_reads: bool
    session_ttl_ms: int
    make_nonce: Callable[[], bytes]


@dataclass(slots=True)
class Internals:
    """What the primitives share with their client. It is not public API; `internals_of(client)` returns it, and it survives a reopening."""

    timing: Timing
    """The client's clock and timers."""
    rng: Random
    """The client's random generator. A forked child draws different numbers than its parent."""
    background: BackgroundTasks
    """Tasks that are cancelled when the client closes."""
    last_overload: Callable[[], Overloaded | None]
    """Returns the latest refusal that the client has retried, by which a caller that stops waiting tells a busy cluster from an outage."""
    kept: dict[object, object] = field(default_factory=dict)
    """State that other packages attach to the client, each under its own key."""
    at_close: list[Callable[[], Awaitable[None]]] = field(default_factory=list)
    """Clean-up functions that run for a limited time whenever the client closes while the cluster is reachable."""


class AwaitableClient:
    """Produces a connected client when it is awaited or entered with `async with`. Every Client is one."""

    def __init__(self, client: "Client") -> None:
        self._client = client

    def __await__(self) -> Generator[object, None, "Client"]:
        return self._client.start().__await__()

    async def __aenter__(self) -> "Client":
        return await self._client.start()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self._client.close()


class Client(AwaitableClient):
    """A client of a cluster, created by `connect`. Creating one needs no event loop.

    It connects on first use, or when it is awaited or entered, and then belongs to that event loop and process. After `close`, and in a
    forked child, it refuses requests until it is awaited or entered again. If its event loop is closed first, it reconnects by itself."""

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
            rng=rng or Random(),
            tasks=BackgroundTasks(),
            resolve=resolve,
            connect=connect,
            discovers=not only_given,
            credentials=credentials,
        )
        self._groups: dict[str, Client] = {group: self}
        self._begin(Shared(self._new_network(), to_ms(timeout), exactly_once, spread_reads, to_ms(session_ttl), make_nonce), group)
        call_in_forked_child(self)

    def _begin(self, shared: Shared, group: str) -> None:
        """Creates the state that survives a restart."""
        super().__init__(self)
        self._starts_on_enter = False
        """True for the result of `connect` until it has been started."""
        self.group_name = group
        """The name of the group that this client's requests go to."""
        network = shared.network
        self._internals = Internals(network.timing, network.rng, network.tasks, lambda: self._requests.last_overload)
        for name in COMPATIBLE_ATTRIBUTES:
            setattr(self, name, getattr(self._internals, name))
        self._use_network(shared)

    if not TYPE_CHECKING:  # A type checker would otherwise accept an assignment to any name.

        def __setattr__(self, name: str, value: object) -> None:
            """Passes a program's assignment to one of COMPATIBLE_ATTRIBUTES on to the internals."""
            super().__setattr__(name, value)
            if name in COMPATIBLE_ATTRIBUTES and hasattr(self, "_internals"):
                setattr(self._internals, name, value)

    def _use_network(self, shared: Shared) -> None:
        """Creates the state that lasts until the client closes."""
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
        """Reach the leader, or where only given nodes may be asked any of these. Unavailable, with the state of each endpoint, if
        no node answers in time. A closed client is reopened."""
        self._reopen_if_loop_closed()
        self._reopen_if_closed()
        try:
            await (self._leader.wait if self._network.discovers else self._leader.any_node)(self._deadline_ms(timeout))
        except BaseException as error:
            if not isinstance(error, Unavailable) or not self._network.answers:
                self.abort()  # reached nobody, or was cancelled: the caller never gets the client, and cannot close it
                await self._network.tasks.close()
                raise
        self._starts_on_enter = False
        return self

    async def __aenter__(self) -> "Client":
        self._reopen_if_loop_closed()
        return await self.start() if self._starts_on_enter or self._network.is_closed else self

    def _reopen_if_loop_closed(self) -> None:
        """Replace the connections of an event loop that ended without closing the client, as each `asyncio.run` of a script may."""
        network = self._network
        if network.loop is not None and network.loop.is_closed() and not network.is_closed:
            network.leave_to_parent()  # releases the sockets without using their loop
            self._reopen_if_closed()

    def _reopen_if_closed(self) -> None:
        if self._network.is_closed:
            shared = replace(self._shared, network=self._new_network())
            shared.network.keeps_all = len(self._groups) > 1
            for client in self._groups.values():
                client._use_network(shared)

    async def close(self) -> None:
        """End the sessions, the background work and the connections. Requests under way fail."""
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
        """Close the connections without telling the cluster; `close` still ends the background work."""
        self._network.close()
        for client in self._groups.values():
            client._leader.close()

    def _on_forked(self) -> None:
        """In a forked child: requests, which find neither leader nor session here, are refused."""
        loop = self._network.loop
        self._network.rng.seed()
        if loop is None:  # not connected yet: the child may do so
            return
        for client in self._groups.values():
            client._leader.connection = client._sessions.current = None
            client._watches.leave_to_parent()
        self._network.leave_to_parent()
        with suppress(RuntimeError):  # the loop is closed, or ran in a thread that the child does not have
            loop.call_soon(self._abort_if_closed)  # if the child runs the copied loop, what waits there ends

    def _abort_if_closed(self) -> None:
        if self._network.is_closed:  # otherwise the child has reopened the client
            self.abort()

    def group(self, name: str) -> "Client":
        """The client of another group, over the same connections; the same one each time. It ends with this one; closing it
        before that ends its session. Where no node hosts such a group, its requests are Unavailable: nobody leads it."""
        if name not in self._groups:
            self._network.keeps_all = True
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
        previous: bool = False,
        timeout: float | None = None,
    ) -> PutResult:
        """Set a key, once. `lease` ties it to one; `previous` asks for what it replaces."""
        if lease or keep_lease or previous:
            operation = commands.put(key, _value(value), lease=_lease_id(lease), keep_lease=keep_lease, previous=previous)
        else:  # as commands.put makes it, without the calls: most requests are of this kind
            if type(key) is str and len(key) <= KEY_BYTES_MAX:
                key = key.encode()
            if type(value) is str and len(value) <= VALUE_BYTES_MAX:
                value = value.encode()
            if type(key) is not bytes or type(value) is not bytes or len(key) > KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
                key, value = to_bytes(key), _value(value)
            operation = (PUT, key, value)
        self._reopen_if_loop_closed()
        deadline_ms = self._now_ms() + (self._timeout_ms if timeout is None else to_ms(timeout))
        command = commands.encode(operation)
        result = await self._propose(command, deadline_ms)
        if result[1] == LOCKED:
            result = await self._writes.repeat_while_locked(command, result, deadline_ms)
        return decode_put(result)

    async def get(
        self, key: Text, *, revision: int = 0, consistency: Consistency = LINEARIZABLE, timeout: float | None = None
    ) -> KeyValue | None:
        """A key as it is, or was at `revision`; None if it is absent."""
        return decode_get(await self._ask(commands.get(key, revision=revision), consistency, timeout)).item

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
        consistency: Consistency = LINEARIZABLE,
        timeout: float | None = None,
    ) -> RangeResult:
        """Keys of [start, end), or with a prefix, in order; an empty `end` is no bound. One reply holds at most 5,000
        items or 1 MiB: `more` says that there are others, and `scan` fetches them."""
        query = commands.range(
            start,
            end,
            prefix=prefix,
            limit=limit,
            revision=revision,
            keys_only=keys_only,
            count_only=count_only,
            descending=descending,
        )
        return decoding.decode_range(await self._ask(query, consistency, timeout))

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
        """All keys of a range as of one revision, however many. Compacted if that revision goes meanwhile."""
        low, high = bounds(start, end, prefix)
        while True:
            page = decoding.decode_range(await self._ask(commands.range(low, high, revision=revision), consistency, timeout))
            for item in page.items:
                yield item
            if not page.more or not page.items:
                return
            low, revision = page.items[-1].key + b"\0", revision or page.revision

    async def delete(self, key: Text, *, previous: bool = False, timeout: float | None = None) -> DeleteResult:
        """Remove a key; an absent one is no error, `deleted` tells."""
        return decoding.decode_delete(await self._do(commands.delete(key, previous=previous), timeout))

    async def delete_range(
        self, start: Text, end: Text, *, limit: int = 0, previous: bool = False, timeout: float | None = None
    ) -> DeleteResult:
        """Remove the keys of [start, end) in one revision. TooLarge above 10,000: go in pieces with `limit`."""
        return decoding.decode_delete(await self._do(commands.delete_range(start, end, limit=limit, previous=previous), timeout))

    async def delete_prefix(self, prefix: Text, *, limit: int = 0, previous: bool = False, timeout: float | None = None) -> DeleteResult:
        """Remove all keys with a prefix in one revision. TooLarge above 10,000: go in pieces with `limit`."""
        return decoding.decode_delete(
            await self._do(commands.delete_range(prefix=to_bytes(prefix), limit=limit, previous=previous), timeout)
        )

    async def compare_and_swap(
        self, key: Text, *, expected: Text | int | None, value: Text | None, lease: "Lease | int" = 0, timeout: float | None = None
    ) -> SwapResult:
        """Set the key to `value` (None: delete it) if it is as expected: its value, its mod revision (an int), or absent (None)."""
        return decoding.decode_swap(await self._do(commands.compare_and_swap(key, expected, value, lease=_lease_id(lease)), timeout))

    async def transaction(
        self,
        comparisons: list[Comparison],
        then: list[Operation],
        otherwise: list[Operation] | None = None,
        *,
        timeout: float | None = None,
    ) -> TxnResult:
        """If all comparisons hold do `then`, else `otherwise`: one write, one revision. See `quorate.txn` for what to put in."""
        check_size((comparisons, then, otherwise), "a transaction")
        return decoding.decode_transaction(await self._do(commands.transaction(comparisons, then, otherwise), timeout))

    def txn(self, *, timeout: float | None = None) -> KeyValueTransaction:
        """A transaction built step by step: `client.txn().when(...).then(...).otherwise(...).commit()`."""
        return KeyValueTransaction(lambda comparisons, then, otherwise: self.transaction(comparisons, then, otherwise, timeout=timeout))

    async def compact(self, revision: int, *, timeout: float | None = None) -> CompactResult:
        """Forget the history before `revision`: reads and watches from it on still work."""
        return decoding.decode_compact(await self._do(commands.compact(revision), timeout))

    # Leases

    def lease(self, *, ttl: float, id: int = 0, timeout: float | None = None) -> LeaseRequest:
        """Grant a lease of `ttl` seconds and keep it alive: `async with client.lease(ttl=10) as lease`, or await it."""
        timeout_ms = self._timeout_ms if timeout is None else to_ms(timeout)
        self._reopen_if_loop_closed()
        return LeaseRequest(
            to_ms(ttl, seconds_max=LEASE_TTL_MS_MAX / 1000), id=id, requests=self._requests, writes=self._writes, timeout_ms=timeout_ms
        )

    async def keep_alive(self, id: int, *, timeout: float | None = None) -> int:
        """Renew a lease that this client does not keep by itself; the time in ms that it lives from now. LeaseNotFound."""
        self._reopen_if_loop_closed()
        return await renew(self._requests, id, self._deadline_ms(timeout))

    async def revoke_lease(self, id: int, *, timeout: float | None = None) -> LeaseRevoked:
        """End a lease and delete its keys. LeaseNotFound."""
        return decoding.decode_lease_revoke(await self._do(commands.lease_revoke(id), timeout))

    async def lease_info(self, id: int, *, keys: bool = False, timeout: float | None = None) -> LeaseInfo:
        """A lease's TTL and how many keys are on it, or with `keys` which. LeaseNotFound."""
        return decoding.decode_lease(await self._ask(commands.lease(id, keys=keys), LINEARIZABLE, timeout))

    async def leases(self, *, after: int = 0, timeout: float | None = None) -> LeaseList:
        """The ids of the leases above `after`."""
        return decoding.decode_leases(await self._ask(commands.leases(after=after), LINEARIZABLE, timeout))

    async def stats(self, *, consistency: Consistency = LINEARIZABLE, timeout: float | None = None) -> Stats:
        """Sizes and revisions of the store."""
        return decoding.decode_stats(await self._ask(commands.stats(), consistency, timeout))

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
        """Every change of a key, a prefix or a range (of all keys with none of these), in order and each once, across
        failovers: `async for event in client.watch("x")`. From a revision on, or from now on with 0; to be sure that
        "now" is before what you do next, `async with client.watch("x") as watch`. Compacted if that is no longer kept.

        Watches are spread over the nodes; `from_leader` asks the leader, which is the first to know of a change."""
        if key is not None and (prefix is not None or start or end):
            raise BadRequest("watch a key, a prefix or a range, not several of them")
        low, high = bounds(start, end, prefix) if key is None else commands.single(to_bytes(key))
        if type(from_revision) is bool or not isinstance(from_revision, int) or from_revision > INTEGER_MAX:
            raise BadRequest(f"from_revision is an integer from 0 to 2**63 - 1, got {from_revision!r:.40}")
        timeout_ms = self._timeout_ms if timeout is None else to_ms(timeout)
        self._reopen_if_loop_closed()
        return Watch(
            self._watches, low, high, from_revision=from_revision, previous=previous, from_leader=from_leader, timeout_ms=timeout_ms
        )

    # The cluster: see Administration

    async def status(self, node: str | None = None, *, timeout: float | None = None) -> NodeStatus:
        """What a node (the leader if none is named) tells of itself and of the members."""
        return await self._administration.status(node, self._deadline_ms(timeout))

    async def members(self, *, timeout: float | None = None) -> tuple[MemberStatus, ...]:
        """The members as the leader knows them."""
        return await self._administration.members(self._deadline_ms(timeout))

    async def identity(self, node: str, *, timeout: float | None = None) -> NodeIdentity:
        """Who the node of that name or at that address is, even if it is not part of a cluster yet."""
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
        """Add a running node as a learner; with `promote` it becomes a voter once it has caught up. Its number is the next
        free one and its storage id asked from it, unless given."""
        member = Member(name, number, storage, voter=False, promote=promote, peer_address=peer_address, client_address=client_address)
        return await self._administration.add(member, self._deadline_ms(timeout))

    async def promote_member(self, name: str, *, timeout: float | None = None) -> None:
        """Make a learner a voter. ChangeRefused while it has not caught up."""
        await self._administration.reconfigure(PromoteLearner(name), self._deadline_ms(timeout))

    async def remove_member(self, name: str, *, timeout: float | None = None) -> None:
        """Take a member out."""
        await self._administration.reconfigure(RemoveMember(name), self._deadline_ms(timeout))

    async def move_member(self, name: str, *, peer_address: str = "", client_address: str = "", timeout: float | None = None) -> None:
        """Record other addresses for a member. All groups follow the default one."""
        await self._administration.reconfigure(MoveMember(name, peer_address, client_address), self._deadline_ms(timeout))

    async def replace_member(self, name: str, *, storage: str = "", timeout: float | None = None) -> Member:
        """Bring a member whose disk was lost back, as a learner that is promoted. Its new storage id is asked from it."""
        return await self._administration.replace(name, storage, self._deadline_ms(timeout))

    async def transfer_leadership(self, *, to: str = "", timeout: float | None = None) -> None:
        """Hand leadership over, to that voter or the one that has most of the log. Done when this returns."""
        await self._administration.transfer(to, self._deadline_ms(timeout))

    async def snapshot(self, node: str | None = None, *, timeout: float | None = None) -> SnapshotInfo:
        """Take a snapshot now, on that node or on the leader."""
        return await self._administration.snapshot(node, self._deadline_ms(timeout))

    # Services of one's own

    async def call(self, method: str, *params: object, timeout: float | None = None, repeatable: bool = False) -> object:
        """Call a method of a service at this group's leader, once; one that is `repeatable` as often as it takes until the deadline.
        After an Uncertain it may have been carried out."""
        check_size(params, "a request", CLIENT_FRAME_MAX)
        self._reopen_if_loop_closed()
        if repeatable:
            return await self._requests.to_leader(method, params, self._deadline_ms(timeout))
        return await self._requests.to_leader_once(method, params, self._deadline_ms(timeout), first="find out whether it was")

    def notify(self, method: str, *params: object) -> None:
        """Call a service's method at this group's leader without waiting for a reply. No error is reported if the call is lost."""
        check_size(params, "a request", CLIENT_FRAME_MAX)
        if self._leader.connection is not None:
            self._leader.connection.notify(method, params)

    async def ask(self, node: str, method: str, *params: object, timeout: float | None = None, keep_connection: bool = False) -> object:
        """Call a method of a service at the node with that name or address, once. Unavailable if it gives no answer: it may have been
        carried out all the same. `keep_connection`: wait for a silent node until the timeout, and not only for a second."""
        check_size(params, "a request", CLIENT_FRAME_MAX)
        return await self._administration.ask(node, method, params, self._deadline_ms(timeout), keep_connection=keep_connection)

    def subscribe(self, method: str, *params: object, end: str, timeout: float | None = None) -> Subscription:
        """The notifications that a method of a service asks for: `async with client.subscribe(...) as updates`, then
        `async for update in updates`. The method gets a number before `params`, which comes first in each notification;
        the method `end` gets that number when the block ends."""
        check_size(params, "a request", CLIENT_FRAME_MAX)
        self._reopen_if_loop_closed()
        return Subscription(self._requests, method, params, end, self._timeout_ms if timeout is None else to_ms(timeout))

    # The replicated log

    async def propose(self, command: bytes, *, timeout: float) -> bytes:
        """Apply a command of the group's state machine, once; its result."""
        self._reopen_if_loop_closed()
        return await self._propose(command, self._deadline_ms(timeout))

    async def query(self, query: bytes, *, timeout: float, consistency: Consistency = LINEARIZABLE) -> bytes:
        """Ask the group's state machine."""
        check_size(query, "a query", CLIENT_FRAME_MAX)
        self._reopen_if_loop_closed()
        return await self._requests.query(consistency, query, self._deadline_ms(timeout), spread=self._shared.spread_reads)

    async def reconfigure(self, change: MembershipChange, *, timeout: float) -> None:
        """One change of the membership, in effect when this returns. ChangeRefused; Uncertain if the leader was lost."""
        await self._administration.reconfigure(change, self._deadline_ms(timeout))

    async def leadership(self) -> AsyncIterator[Leadership]:
        """Each new term that the cluster is seen in. A client is not a member, so it never leads itself."""
        self._reopen_if_loop_closed()
        async for term in self._leader.terms():
            yield Leadership(term, False)

    # Helpers

    def _deadline_ms(self, timeout: float | None) -> int:
        return self._now_ms() + (self._timeout_ms if timeout is None else to_ms(timeout))

    async def _do(self, command: Operation, timeout: float | None) -> bytes:
        self._reopen_if_loop_closed()
        deadline_ms, encoded = self._deadline_ms(timeout), commands.encode(command)
        result = await self._propose(encoded, deadline_ms)
        return await self._writes.repeat_while_locked(encoded, result, deadline_ms) if result[1] == LOCKED else result

    async def _ask(self, query: Operation, consistency: Consistency, timeout: float | None) -> bytes:
        self._reopen_if_loop_closed()
        return await self._requests.query(consistency, commands.encode(query), self._deadline_ms(timeout), spread=self._shared.spread_reads)


class GroupClient(Client):
    """The client of one more group, on the connections of the first client."""

    def __init__(self, first: Client, group: str) -> None:
        self._first = first
        self._begin(first._shared, group)

    async def start(self, *, timeout: float | None = None) -> Client:
        """Wait for this group's leader, and reopen the first client if it is closed."""
        if self._network.is_closed:
            await self._first.start(timeout=timeout)
        return await super().start(timeout=timeout)

    async def close(self) -> None:
        """End this group's session."""
        await self._end_session()

    def abort(self) -> None:
        """Does nothing: the connections belong to the first client."""

    def group(self, name: str) -> Client:
        return self._first.group(name)


def internals_of(client: Client) -> Internals:
    """Returns the interface of a client for Quorate's own packages."""
    return client._internals


def _value(value: Text) -> bytes:
    if isinstance(value, bytes | str) and len(value) > VALUE_BYTES_MAX:
        raise TooLarge(f"a value of {len(value)} bytes; at most {VALUE_BYTES_MAX}")
    return to_bytes(value)


def _lease_id(lease: "Lease | int") -> int:
    if not isinstance(lease, int | Lease):
        raise BadRequest(f"lease is a Lease or its id, got {lease!r:.40}")
    return lease if isinstance(lease, int) else lease.id
