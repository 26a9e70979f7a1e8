"""The in-process interface to one member of a group. It is a `ReplicatedLog` that also gives direct access to the state machine."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Callable

from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.cluster.replica.reading import Responder
from quorate.cluster.replica.request_handling import RequestHandler
from quorate.cluster.replicated_log import Consistency, Leadership
from quorate.errors import BadRequest, QuorateError, SessionExpired, Uncertain
from quorate.inputs.arguments import as_bytes
from quorate.protocols.core import MembershipChange, NodeId
from quorate.protocols.shared import sessions

TRANSFER_POLL_S = 0.1
"""How often a node that is transferring leadership checks that its successor is still connected."""


class Replica(RequestHandler):
    """One node's copy of a replicated group.

    A service never constructs a replica. It gets one from `HostingNode.replica` or as an argument of its hooks. The `group` attribute is
    the name of the group, `machine` is the local state machine, and `is_leader` is True while this node leads the group.

    Requests are not forwarded to the leader. All errors are subclasses of `QuorateError`. An error's `definite` attribute is False if the
    operation might still take effect.

    Example:
        ```python
        replica = node.replica("counters")
        await replica.propose(b"5", timeout=5)
        total = int(await replica.query(b"", timeout=5))
        ```
    """

    @property
    def state(self) -> ReplicaState:
        """The replica's position in its life cycle. Requests fail with `Unavailable` unless it is `ReplicaState.RUNNING`."""
        return self._life.state

    async def propose(self, command: bytes, *, timeout: float) -> bytes:
        """Replicates a command and waits until it has been applied on this node.

        The command does not belong to a session, so it is not deduplicated. After an `Uncertain` error it may have been applied, and a
        retry would apply it again.

        Args:
            command: The encoded command for the state machine.
            timeout: The maximum time to wait, in seconds.

        Returns:
            The result of the state machine's `apply` method.

        Raises:
            NotLeader: This node is not the leader.
            Overloaded: Too many proposals are pending, or the cluster is out of disk space or storage quota.
            TooLarge: The command is too large for the log.
            BadRequest: The command is not bytes, or the state machine does not support it.
            Superseded: Another leader's entry replaced the command, which was not applied.
            Unavailable: The replica has stopped, or the log does not accept this command yet.
            Uncertain: The outcome is unknown, for example because the timeout expired.
        """
        envelope = sessions.plain(as_bytes("command", command))
        result = await call_locally(timeout, lambda responder, id: self.propose_for(responder, id, envelope))
        assert isinstance(result, bytes), result
        match result[0]:
            case sessions.Status.DONE:
                return result[1:]
            case sessions.Status.EXPIRED:
                raise SessionExpired
            case status:
                name = sessions.Status(status).name
                raise BadRequest(f"the command was not applied, because the client session check returned the unexpected status {name}")

    async def query(self, query: bytes, *, timeout: float, consistency: Consistency = Consistency.LINEARIZABLE) -> bytes:
        """Runs a read-only query against the state machine.

        Args:
            query: The encoded query for the state machine.
            timeout: The maximum time to wait, in seconds.
            consistency: The consistency level of the read.

        Returns:
            The result of the state machine's `query` method.

        Raises:
            NotLeader: No leader could confirm the read.
            BadRequest: The state machine's `query` method raised an unexpected exception.
            Overloaded: Too many reads are pending.
            Unavailable: The replica has stopped.
            Uncertain: The timeout expired.
        """
        result = await call_locally(timeout, lambda responder, id: self.read_for(responder, id, query, consistency))
        assert isinstance(result, bytes), result
        return result

    async def barrier(self, *, timeout: float) -> None:
        """Waits until all entries that were committed before the call have been applied on this node.

        Args:
            timeout: The maximum time to wait, in seconds.

        Raises:
            NotLeader: No leader could confirm the commit index.
            Unavailable: The replica has stopped.
            Uncertain: The timeout expired.
        """
        await call_locally(timeout, lambda responder, id: self.read_for(responder, id, lambda: None, Consistency.LINEARIZABLE))

    async def reconfigure(self, change: MembershipChange, *, timeout: float) -> None:
        """Changes the membership of the group.

        Args:
            change: The membership change to make.
            timeout: The maximum time to wait, in seconds.

        Raises:
            NotLeader: This node is not the leader.
            ChangeRefused: The change is invalid, or another change is in progress.
            Uncertain: The outcome is unknown, for example because the timeout expired.
        """
        await call_locally(timeout, lambda responder, id: self.reconfigure_for(responder, id, change))

    async def transfer(self, to: NodeId, *, timeout: float) -> None:
        """Transfers leadership of the group to another voter.

        Args:
            to: The name of the new leader.
            timeout: The maximum time to wait, in seconds.

        Raises:
            NotLeader: This node is not the leader.
            ChangeRefused: The engine refused or abandoned the transfer.
            Uncertain: The outcome is unknown, for example because the timeout expired.
        """
        await call_locally(timeout, lambda responder, id: self.transfer_for(responder, id, to))

    async def hand_over(self, timeout: float, is_up: Callable[[NodeId], bool]) -> None:
        """Transfers leadership before a planned shutdown, if this node is the leader.

        If a transfer fails, the next connected voter is tried. The method returns without an error at the timeout, or as soon as no
        other voter is connected.

        Args:
            timeout: The maximum time to wait, in seconds.
            is_up: A function that returns True if the given node is connected.
        """
        self._is_leaving = True
        attempts = Counter[NodeId]()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout):
                while self.is_leader and (connected := list(filter(is_up, self._successors()))):
                    successor = min(connected, key=lambda name: attempts[name])
                    attempts[successor] += 1
                    call = _LocalCall()
                    self.transfer_for(call, 0, successor)
                    try:
                        while not call.answer.done() and is_up(successor):
                            await asyncio.wait([call.answer], timeout=TRANSFER_POLL_S)
                    finally:
                        has_failed = call.answer.cancel() or call.answer.exception() is not None
                    if has_failed:
                        await asyncio.sleep(TRANSFER_POLL_S)

    def successor(self) -> NodeId:
        """Returns the name of the best candidate for a leadership transfer, which is the other voter with the most up-to-date log.

        Raises:
            NotLeader: This node is not the leader.
            BadRequest: The group has no other voter.
        """
        if self.core.leader != self.node:
            raise self.not_leader()
        if not (others := self._successors()):
            raise BadRequest("there is no other voter to transfer leadership to")
        return others[0]

    def _successors(self) -> list[NodeId]:
        """Returns the other voters of a leader, the most up-to-date one first."""
        status = self.core.status
        others = [(progress.match, name) for name, progress in status.progress.items() if name in status.configuration.voters - {self.node}]
        return [name for _, name in sorted(others, reverse=True)]

    def changes(self) -> AsyncIterator[None]:
        """Returns an iterator that yields once immediately, and then whenever more entries have been applied.

        If the consumer is slow, several changes are combined into one notification.
        """
        return _observe(self.on_applied, lambda: None)

    def leadership(self) -> AsyncIterator[Leadership]:
        """Returns an iterator that yields the current leadership state, and then each change.

        A slow consumer sees only the latest state.
        """
        return _observe(self.on_leadership, lambda: self.current_leadership)


async def _observe[T](callbacks: list[Callable[[], object]], value: Callable[[], T]) -> AsyncIterator[T]:
    """Yields `value()` immediately, and again each time that the functions in `callbacks` are called.

    The generator's cleanup does not await anything, because it might run after the event loop has been closed.
    """
    called = asyncio.Event()
    callbacks.append(called.set)
    try:
        while True:
            yield value()
            await called.wait()
            called.clear()
    finally:
        callbacks.remove(called.set)


async def call_locally(timeout: float, start: Callable[[Responder, int], object]) -> object:
    """Sends a request to a local replica, and returns the result or raises the error.

    `start` submits the request. It is called with a `Responder` and a request id.
    """
    call = _LocalCall()
    try:
        async with asyncio.timeout(timeout):
            start(call, 0)
            return await call.answer
    except TimeoutError:
        raise Uncertain(f"the request timed out after {timeout} s; the outcome is unknown") from None


class _LocalCall:
    """A `Responder` that delivers the outcome of one local request to a future."""

    takes_more = True

    def __init__(self) -> None:
        self.answer: asyncio.Future[object] = asyncio.get_running_loop().create_future()

    def defer(self, work: Callable[[], None]) -> None:
        work()

    def reply(self, request_id: int, result: object) -> None:
        if not self.answer.done():
            self.answer.set_result(result)

    def fail(self, request_id: int, error: QuorateError) -> None:
        if not self.answer.done():
            self.answer.set_exception(error)
