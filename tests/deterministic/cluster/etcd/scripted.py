"""The etcd API on one replica whose consensus the test scripts, and calls that record what they are sent."""

import asyncio
from pathlib import Path

from quorate.cluster.etcd.api import EtcdApi
from quorate.cluster.etcd.calls import EtcdCall, Peer
from quorate.cluster.etcd.messages import HEALTH_METHODS, METHODS, pb
from quorate.cluster.etcd.transport.encoding import protobuf_slices
from quorate.cluster.kv_api import commands
from quorate.cluster.node.services import HostingNode
from quorate.cluster.scheduler import Scheduler
from quorate.cluster.wire.budgets import Account, Budgets
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared.sessions import Sessions, plain
from quorate.steps import run_at_once
from tests.deterministic.cluster.kv.serving import Served
from tests.support.cluster.node.world import World


async def settle() -> None:
    for _ in range(12):
        await asyncio.sleep(0)


class RecordedPeer(Peer):
    def __init__(self, budgets: Budgets) -> None:
        self.unsent = Account(budgets.unsent, self, print)


class RecordedCall(EtcdCall):
    """A call whose client has room for `room_count` more responses."""

    def __init__(self, method: str, headers=None, budgets=None) -> None:
        super().__init__(RecordedPeer(budgets or Budgets(Scheduler())), (METHODS | HEALTH_METHODS)[method], headers or {})
        self.responses, self.large_count = [], 0
        self.error = None
        self.is_ended = False
        self.room_count = 1 << 30
        self._requests = asyncio.Queue()
        self._waiting = []

    async def receive(self):
        return await self._requests.get()

    async def request(self, *requests) -> None:
        """Sends requests on the stream, or ends the client's side if there are none."""
        self._requests.put_nowait(list(requests))
        await settle()

    @property
    def has_room(self) -> bool:
        return self.room_count > 0 or not self.is_open

    def when_room(self, callback) -> None:
        if self.has_room:
            asyncio.get_running_loop().call_soon(callback)
        else:
            self._waiting.append(callback)

    async def make_room(self, count: int = 1 << 30) -> None:
        self.room_count, waiting, self._waiting = count, self._waiting, []
        for callback in waiting:
            callback()
        await settle()

    async def cancel(self) -> None:
        self.is_open = False
        if self.on_cancel is not None:
            self.on_cancel()
        await settle()

    def send(self, response, *, is_large=False) -> None:
        if self.is_open:
            data = b"".join(run_at_once(protobuf_slices(response))) if is_large else response.SerializeToString()
            self.responses.append(self.method.response.FromString(data))
            self.room_count -= 1
            self.large_count += is_large

    def finish(self, response=None, *, is_large=False) -> None:
        if response is not None:
            self.send(response, is_large=is_large)
        self.is_open, self.is_ended = False, True
        self._end_reservation()

    def fail(self, error) -> None:
        if self.is_open:
            self.error = error.code, error.message
        self.is_open, self.is_ended = False, True
        self._end_reservation()

    def take(self) -> list:
        responses, self.responses = self.responses, []
        return responses


class ScriptedLeader:
    """Stands for the client through which the node forwards. The test resolves each proposal."""

    def __init__(self) -> None:
        self.proposals: list[tuple[bytes, asyncio.Future]] = []

    async def propose(self, command: bytes, *, timeout: float) -> bytes:
        self.proposals.append((command, asyncio.get_running_loop().create_future()))
        return await self.proposals[-1][1]

    def abort(self) -> None:
        pass

    async def close(self) -> None:
        pass


class ScriptedNode(Served, HostingNode):
    """A node that leads term 1, and whose store is at revision 1 unless it is `new`."""

    name, clock, replicas = "n1", None, ()
    start = answer = None

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.world = World(path, Sessions(self.machine))
        self.clock = self.world.clock
        self.machine.version = self.machine.newest_version
        self.leader = ScriptedLeader()

    def replica(self, group: str):
        return self.world.replica

    async def open(self, *, new: bool = False) -> ScriptedNode:
        await self.begin()
        if not new:
            await self.do(commands.empty_revision())
        self.budgets = Budgets(self.world.replica.scheduler)
        self.api = EtcdApi(self, "default", "127.0.0.1:1", 5.0)
        self.api._usable_group()._client = self.leader
        return self

    async def close(self) -> None:
        await self.api.service_port().close()

    async def do(self, *operations) -> None:
        """Commits commands that another node has proposed."""
        first, term = self.world.core.commit + 1, self.world.core.term
        await self.world.commit(
            *(Entry(first + at, term, 0, Kind.COMMAND, plain(commands.encode(each))) for at, each in enumerate(operations))
        )
        await settle()

    async def commit_forwarded(self) -> None:
        """Commits the oldest forwarded command, and lets the leader respond."""
        command, result = self.leader.proposals.pop(0)
        self.world.core.commit += 1
        self.world.applier.waiting[-1] = _Resolving(result), 0, 0
        await self.world.commit(Entry(self.world.core.commit, self.world.core.term, -1, Kind.COMMAND, plain(command)))
        await settle()

    async def call(self, method: str, headers=None, peer=None, **fields) -> RecordedCall:
        call = RecordedCall(method, headers, self.budgets)
        call.peer = peer or call.peer
        self.api.serve(call, None if call.method.streams_requests else call.method.request(**fields))
        await settle()
        return call

    async def watch(self, call: RecordedCall | None = None, **fields) -> RecordedCall:
        """Creates a watch from the next revision, unless `fields` name another, and drops the response that confirms it."""
        call = call or await self.call("Watch")
        await call.request(pb.WatchRequest(create_request={"start_revision": self.machine.revision + 1} | fields))
        assert call.responses.pop(0).created
        return call


class _Resolving:
    def __init__(self, result: asyncio.Future) -> None:
        self._result = result

    def reply(self, request_id: int, result: bytes) -> None:
        self._result.set_result(result[1:])
