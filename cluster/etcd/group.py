"""Linearizable reads and writes on the served group, from any of its members.

A read waits for a read barrier and then uses this node's own store. The leader proposes a write directly. Any other node forwards the write
through its own `MemberClient`, which applies it exactly once, and responds only when it has applied the write too.
A serializable read on the same node therefore sees every write that the node has acknowledged.

A write is not sent once its call is cancelled. The client may have repeated it on another node, and it would undo that client's next write.

The common cases, a read while there is a leader and a write on the leader, need no task.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache, partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

import xxhash
from msgpack import unpackb

from quorate.cluster.client.client import Client
from quorate.cluster.client.writes import LOCKED_BACKOFF_MS
from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import Caller, EtcdCall
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.responses import respond_later
from quorate.cluster.etcd.status import RpcError
from quorate.cluster.etcd.tasks import Work, ending, fail, stop_with
from quorate.cluster.etcd.transport.resources import response_dropped
from quorate.cluster.kv.decoder import with_leases
from quorate.cluster.kv.named_leases import UNUSED_LEASE_ID, leases_in
from quorate.cluster.kv.permissions import redacted, required_permissions
from quorate.cluster.kv.watch_rpc import machine_of
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.codes import LOCKED, OK, TOO_LARGE
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.node.member_client import MemberClient
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.leader_wait import HOLD_MS_MAX
from quorate.cluster.replica.pacing import Held
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.budgets import SMALL_BYTES
from quorate.cluster.wire.permissions import Permission
from quorate.errors import NotLeader, QuorateError, Superseded, Unavailable, Uncertain
from quorate.logs import logger
from quorate.protocols.core import HearsPrimary
from quorate.protocols.shared.sessions import plain
from quorate.steps import Steps, is_steps, run_at_once
from quorate.tasks import BackgroundTasks

REQUEST_S: Final = 7.0
"""How long a request waits for a leader and for its result. etcd has the same limit by default."""
REQUEST_MS: Final = int(REQUEST_S * 1000)
CANCELLED_S: Final = 1.0
"""How long a cancelled write can count against its connection. Otherwise, a client could fill the leader's queue by cancelling calls."""
WARNING_MS: Final = 10_000
"""The minimum interval between two warnings about calls that could not be forwarded."""
REQUEST_BYTES_MAX: Final = 3 << 19
"""The maximum size of a write, 1.5 MiB as in etcd."""

Result = tuple[Any, ...]
"""The decoded result of a successful command (see kv_api/codes.py)."""
Respond = Callable[[Message, Result], Message | Steps[Message]]
"""A function that builds a response, given the request and the result of its command."""
SMALL_RESULT_BYTES: Final = 2_048
"""The size up to which the result of a write is turned into a response at once. It has at most about 200 key-value pairs."""
RESULT_COPIES: Final = 3
"""A larger result is held in encoded form, in decoded form and as a message."""
Serve = Callable[[EtcdCall, Message], Work]

_LINEARIZABLE, _LEADER = Consistency.LINEARIZABLE, Consistency.LEADER


@lru_cache(maxsize=512)
def numeric_id(*names: str) -> int:
    """Returns a stable ID that is positive even in a language without unsigned integers."""
    return xxhash.xxh3_64_intdigest("/".join(names).encode()) >> 1 or 1


def require(call: EtcdCall, needs: Iterable[Permission]) -> None:
    """Checks the caller's permissions if access control is on."""
    if call.caller is not None:
        call.caller.require(list(needs))


class Group:
    """The key-value group that the etcd port serves."""

    def __init__(self, node: HostingNode, replica: Replica, tasks: BackgroundTasks, *, uses_leader_lease: bool) -> None:
        self.node = node
        self.replica = replica
        self.machine = machine_of(replica)
        self.tasks = tasks
        self._uses_leader_lease = uses_leader_lease
        """True if the leader answers reads without asking the other nodes while its lease is valid."""
        self._client: Client | None = None
        self._header = pb.ResponseHeader()
        self._cluster_id = ""
        self._term = 0
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        """A heap of the forwarded writes that wait for this node to apply their revision."""
        self._waiter_numbers = count()
        self._forwarded_count = 0
        """The number of forwarded writes that the leader has not answered yet."""
        self._warning_due_ms = node.clock.now_ms()
        self._on_applied()
        replica.on_applied.append(self._on_applied)

    @property
    def client(self) -> Client:
        """This node's client of the group. It has all permissions, so a request must be authorized before it is forwarded."""
        if self._client is None:
            self._client = MemberClient(self.node, self.replica.group, REQUEST_S)
        return self._client

    async def ask_leader(self, method: str, *params: object) -> object:
        """Calls an idempotent method of the group on the leader."""
        try:
            return await self.client.call(method, self.replica.group, *params, repeatable=True)
        except (Unavailable, Uncertain) as error:
            self._warn(error)
            raise

    def _warn(self, error: QuorateError) -> None:
        if (now_ms := self.node.clock.now_ms()) >= self._warning_due_ms:
            self._warning_due_ms = now_ms + WARNING_MS
            logger().warning("could not forward an etcd call to the leader", leader=self.replica.core.leader, reason=error.message)

    @property
    def is_forwarding(self) -> bool:
        return self._forwarded_count > 0

    async def close(self) -> None:
        if self._client is not None:
            self._client.abort()  # The node has already left the cluster, so an orderly close could wait for a quorum that is gone.
            await self._client.close()

    def header(self, revision: int = 0) -> Message:
        """Returns a response header with the given or the current revision. The next call reuses the object, so the caller must copy it."""
        self._header.revision = revision or self.machine.store.revision or 1
        return self._header

    def member_id(self, name: str) -> int:
        return numeric_id(self.node.cluster_id, name)

    def authorize(self, call: EtcdCall, operation: Operation) -> Operation:
        """Checks that the caller may run a command or query, if access control is on, and returns the operation to run.

        If the operation uses leases, `catch_up_with` must come first. A lease that does not exist is replaced by one that never will.
        """
        if call.caller is None:
            return operation
        checked = commands.encode(operation)
        if missing := {id for id in leases_in(checked) if self.machine.leases.get(id) is None}:
            checked = commands.encode(with_leases(operation, lambda id: 0 if id in missing else id))
            operation = with_leases(operation, lambda id: UNUSED_LEASE_ID if id in missing else id)
        require(call, required_permissions(self.replica, checked))
        return operation

    async def catch_up_with(self, call: EtcdCall, leases: Iterable[int]) -> None:
        """Waits until this node knows the current owners and keys of some leases, if access control is on."""
        if call.caller is not None and not self._is_current_on(leases):
            await self.barrier()

    async def authorized(self, call: EtcdCall, operation: Operation) -> Operation:
        """Does the same as `authorize` for an operation that may use leases."""
        await self.catch_up_with(call, leases_in(commands.encode(operation)))
        return self.authorize(call, operation)

    def _is_current_on(self, leases: Iterable[int]) -> bool:
        # Even a leader needs a barrier to be sure that a lease does not exist, because it may have been replaced.
        return all(self.replica.serving and self.machine.leases.get(id) is not None for id in leases)

    def _on_applied(self) -> None:
        # The term of the applied entries never falls, and is the same on all nodes that are up to date. A candidate's term is neither.
        term, header = self.replica.applier.term, self._header
        if term > self._term or not self._cluster_id:
            self._term, self._cluster_id = max(term, self._term), self.node.cluster_id
            header.cluster_id, header.member_id = numeric_id(self._cluster_id), self.member_id(self.node.name)
            header.raft_term = self._term or 1
        waiters = self._waiters
        while waiters and waiters[0][0] <= self.machine.store.revision:
            if not (applied := heappop(waiters)[2]).done():
                applied.set_result(None)

    # Reads

    def read(self, call: EtcdCall, work: Callable[[], None], *, is_serializable: bool) -> None:
        """Runs `work`, which must end the call, once this node's store is recent enough and the client has room for the response."""
        if is_serializable:
            _Read(self, call, work).run()
        else:
            consistency = _LEADER if self._uses_leader_lease and self.replica.is_leader else _LINEARIZABLE
            self.replica.read_for(_Read(self, call, work), 0, _nothing, consistency)

    async def barrier(self) -> None:
        """Waits until this node has applied all writes that were acknowledged before the call. It outlasts an election."""
        clock, leader_wait = self.node.clock, self.replica.leader_wait
        deadline_ms = clock.now_ms() + REQUEST_MS
        while True:
            found_count = leader_wait.found_count
            try:
                await self.replica.barrier(timeout=max(1, deadline_ms - clock.now_ms()) / 1000)
                return
            except NotLeader:
                if isinstance(self.replica.core, HearsPrimary):  # With log shipping, only the primary serves barriers.
                    break
                if clock.now_ms() + HOLD_MS_MAX >= deadline_ms:
                    raise
            if found_count == leader_wait.found_count:
                released = asyncio.Event()
                leader_wait.hold(released.set)
                await released.wait()
        await self._reach((await self.client.range(end=b"\0", count_only=True)).revision)

    async def ensure_revision(self) -> None:
        """Waits until the store has a revision that can be both read and watched."""
        if self.machine.revision == self.machine.history.compacted:
            try:
                await self.write_keys(commands.encode(commands.empty_revision()))
            except Uncertain as error:  # The caller's own request has not been started.
                raise Unavailable(error.message) from None

    async def _reach(self, revision: int) -> None:
        if self.machine.store.revision >= revision:
            return
        applied: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiter = revision, next(self._waiter_numbers), applied
        heappush(self._waiters, waiter)
        try:
            async with asyncio.timeout(REQUEST_S):
                await applied
        except TimeoutError:
            self._waiters = sorted(each for each in self._waiters if not each[2].done())
            raise Uncertain(f"{self.node.name} has not applied revision {revision} within {REQUEST_S:g} s") from None

    # Writes

    def write_for(
        self, call: EtcdCall, request: Message, operation: Operation, respond: Respond, on_too_large: Serve | None = None
    ) -> None:
        """Authorizes and applies a command whose result has a revision, and ends the call with the response that `respond` builds.

        `on_too_large` serves the call instead if the command is refused as too large.
        """
        command = commands.encode(operation)
        if len(command) > REQUEST_BYTES_MAX:
            raise RpcError(*status.REQUEST_TOO_LARGE)
        if call.caller is not None:
            if (leases := leases_in(command)) and not self._is_current_on(leases):
                self.tasks.start(ending(call, self._write_later(call, request, operation, respond)))
                return
            require(call, required_permissions(self.replica, command))
        _Write(self, call, request, command, respond, on_too_large).pace()

    async def _write_later(self, call: EtcdCall, request: Message, operation: Operation, respond: Respond) -> None:
        _Write(self, call, request, commands.encode(await self.authorized(call, operation)), respond, None).pace()

    async def write(self, operation: Operation) -> Result:
        """Applies an authorized command, and waits until this node has applied it too."""
        result = _decoded(await self._forward(commands.encode(operation)))
        await self.barrier_after_write()
        return result

    async def barrier_after_write(self) -> None:
        """Does the same as `barrier` for a call that has already had an effect, and therefore must not fail with a definite error."""
        try:
            await self.barrier()
        except QuorateError as error:
            raise Uncertain(f"the write was applied, but {self.node.name} could not catch up with it: {error}") from None

    async def write_keys(self, command: bytes, caller: Caller | None = None) -> Result:
        """Does the same as `write` for a put, a delete or a transaction, whose revision makes a read barrier unnecessary. An error omits
        the keys that `caller` may not read.
        """
        result = _decoded(await self._forward(command, caller))
        await self._reach(_revision_of(result))
        return result

    async def _forward(self, command: bytes, caller: Caller | None = None, deadline_ms: int = 0) -> bytes:
        # The client would retry this refusal until its timeout.
        if self.replica.is_restricted and self.machine.adds_data(command):
            raise RpcError(*status.NO_SPACE)
        clock, pause_ms = self.node.clock, LOCKED_BACKOFF_MS.first
        deadline_ms = deadline_ms or clock.now_ms() + REQUEST_MS
        if (left_ms := deadline_ms - clock.now_ms()) <= 0:
            raise Unavailable("the write timed out behind the earlier writes of its connection")
        encoded = await self._propose(command, left_ms / 1000)
        while encoded[1] == LOCKED and clock.now_ms() + pause_ms < deadline_ms:
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = LOCKED_BACKOFF_MS.after(pause_ms)
            encoded = await self._propose(command, REQUEST_S)
        return encoded if caller is None else redacted(self.replica.group, encoded, caller)

    async def _propose(self, command: bytes, timeout_s: float) -> bytes:
        self._forwarded_count += 1
        try:
            return await self.client.propose(command, timeout=timeout_s)
        except (Unavailable, Uncertain) as error:
            self._warn(error)
            raise
        finally:
            self._forwarded_count -= 1


def _decoded(encoded: bytes) -> Result:
    result: Result = unpackb(encoded, use_list=False)
    if result[0] != OK and (error := error_of(encoded)) is not None:
        raise error
    return result


def _revision_of(result: Result) -> int:
    revision: int = result[2] if type(result[1]) is bool else result[1]
    return revision


def _nothing() -> None:
    """The query of a read that needs only its barrier."""


class _Read:
    """The `Responder` of a read barrier."""

    __slots__ = ("_call", "_group", "_work")

    takes_more = True

    def __init__(self, group: Group, call: EtcdCall, work: Callable[[], None]) -> None:
        self._group, self._call, self._work = group, call, work

    def defer(self, work: Callable[[], None]) -> None:
        work()

    def reply(self, request_id: int, result: object) -> None:
        # Thousands of reads can share a barrier. The transport runs its callbacks for a bounded time in each turn of the event loop.
        self._call.when_room(self.run)

    def run(self) -> None:
        call = self._call
        if not call.is_open:
            call.finish()
        elif not call.has_room:
            call.when_room(self.run)
        else:
            try:
                self._work()
            except Exception as error:
                fail(call, error)

    def fail(self, request_id: int, error: QuorateError) -> None:
        if isinstance(error, NotLeader):
            self._group.tasks.start(ending(self._call, self._retry()))
        else:
            fail(self._call, error)

    async def _retry(self) -> None:
        await self._group.barrier()
        self._call.when_room(self.run)


class _Write:
    """The `WriteResponder` of a write. If the leader's own proposal had no effect but could succeed later, the write is forwarded."""

    __slots__ = ("_call", "_command", "_deadline_ms", "_group", "_on_too_large", "_request", "_respond")

    def __init__(
        self, group: Group, call: EtcdCall, request: Message, command: bytes, respond: Respond, on_too_large: Serve | None
    ) -> None:
        self._group, self._call, self._request, self._command, self._respond = group, call, request, command, respond
        self._on_too_large = on_too_large
        self._deadline_ms = 0

    def reply(self, request_id: int, result: object) -> None:
        assert type(result) is bytes, result
        try:  # The replica would stop if an exception escaped from here.
            if result[2] == LOCKED:  # The session status and the array header precede the status of the result.
                self.forward()
            else:
                self._finish(result[1:])
        except Exception as error:
            fail(self._call, error)

    def fail(self, request_id: int, error: QuorateError) -> None:
        if isinstance(error, NotLeader | Superseded):
            self.forward()
        else:
            fail(self._call, error)

    def pace(self) -> None:
        """Takes the connection's turn before admission, because a follower must pace the writes that it forwards too."""
        call, pacer = self._call, self._group.replica.pacer
        if pacer.admits(call.peer, self._command):
            self.start()
        else:
            self._deadline_ms = self._group.node.clock.now_ms() + REQUEST_MS
            pacer.hold(call.peer, Held(self._command, self.start, partial(self.fail, 0), lambda: call.is_open, call.peer.unsent))

    def start(self) -> None:
        if self._group.replica.is_leader and self._call.is_open:
            self._group.replica.propose_for(self, 0, plain(self._command))
        else:
            self.forward()

    def forward(self) -> None:
        effort = self._group.replica.pacer.begin_forwarding(self._call.peer, self._command)
        self._group.tasks.start(ending(self._call, self.forwarded(effort)))

    async def forwarded(self, effort: int) -> None:
        replica = self._group.replica
        try:
            stop_with(self._call)
            # Without a leader, the time that the write was held counts, or each part of a backlog would wait for a timeout of its own.
            encoded = await self._group._forward(self._command, self._call.caller, 0 if replica.core.leader else self._deadline_ms)
        finally:
            if self._call.is_open:
                replica.pacer.end_forwarding(self._call.peer, effort)
            else:
                self._group.tasks.start(self._release_cancelled(effort))
        if len(encoded) <= SMALL_RESULT_BYTES or self._call.reserve(RESULT_COPIES * len(encoded)):
            await self._group._reach(_revision_of(_decoded(encoded)) if encoded[1] == OK else 0)
            self._finish(encoded)
        else:
            raise response_dropped(is_stream=False)

    async def _release_cancelled(self, effort: int) -> None:
        """Charges a round trip to the leader. A fixed time would make the writes behind this one miss their deadlines too, indefinitely."""
        with suppress(QuorateError):
            await self._group.replica.barrier(timeout=CANCELLED_S)
        self._group.replica.pacer.end_forwarding(self._call.peer, effort)

    def _finish(self, encoded: bytes) -> None:
        if encoded[1] == TOO_LARGE and self._on_too_large is not None:
            self._group.tasks.start(ending(self._call, self._on_too_large(self._call, self._request)))
        elif len(encoded) > SMALL_RESULT_BYTES:
            respond_later(self._group.replica.scheduler, self._call, RESULT_COPIES * len(encoded), self._finish_in_steps(encoded))
        else:
            response = self._respond(self._request, _decoded(encoded))
            self._call.finish(run_at_once(response) if is_steps(response) else response)

    def _finish_in_steps(self, encoded: bytes) -> Steps[None]:
        response = self._respond(self._request, _decoded(encoded))
        yield
        self._call.finish((yield from response) if is_steps(response) else response, is_large=len(encoded) > SMALL_BYTES)
