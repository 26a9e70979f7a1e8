"""A cluster in the test's own process: real TCP, framing and state machine, one log, and every step under the test's control.

All nodes share one state machine; a node that does not lead refuses as a real one would. A node can hold requests back,
lose replies, fall silent, crash and come back. Time is a `VirtualClock` that only the test advances.
"""

import asyncio
from collections import Counter, deque
from collections.abc import Awaitable, Callable
from random import Random

from msgpack import unpackb

from quorate.cluster.client import Client
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.watches import Batch, Sink, Watcher, WatchHub
from quorate.cluster.peers.hello import PROTOCOL_VERSION
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.batches import decode_batch
from quorate.cluster.wire.methods import ExtendedTypes, Method
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import LeaseNotFound, NotLeader, QuorateError, Unavailable, to_wire
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared.sessions import IN_SESSION, PLAIN, Sessions
from tests.support.clocks import VirtualClock, spin
from tests.support.ports import reserved_port

STEPS_MAX = 3_000
"""Steps of 10 ms that `finish` lets pass: half a minute of the client's time."""


def _split_batch(connection: ServerConnection, id: int, group: str, data: bytes) -> None:
    """Serves each write of a batch as a request of its own, as a real node may."""
    connection.reply(id, None)
    for write_id, envelope in enumerate(decode_batch(data).envelopes(), id + 1):
        connection.dispatch(write_id, "propose", [group, envelope])


class FakeNode:
    """One node. `requests` records its requests; `errors` are raised for the next proposals and queries, one each."""

    def __init__(self, cluster: FakeCluster, name: str, number: int) -> None:
        self.cluster = cluster
        self.name = name
        self.number = number
        self.port = reserved_port()
        self.cluster_id = "c1"
        self.storage = f"disk-{name}"
        self.advertised = ""
        self.requests: list[tuple[str, tuple[object, ...]]] = []
        self.errors: deque[QuorateError] = deque()
        self.handlers: dict[str, Callable[..., None]] = {}
        self.is_silent = False
        self.loses_replies = False
        self.holds: set[str] = set()
        self._held: list[Callable[[], None]] = []
        self._server: asyncio.Server | None = None
        self.connections: list[ServerConnection] = []
        self._jobs = deque()
        self.hub = WatchHub(cluster.store, lambda job, _: self._jobs.append(job), Counter())
        self.watchers: dict[tuple[ServerConnection, int], Sink] = {}
        self.followers: dict[tuple[ServerConnection, int], str] = {}
        """The subscriptions to a service, each with its connection and the client's ID for it."""
        self.lags = False
        self.sent_event_count = 0
        self.is_ready = True
        self.client_count = 1
        self.protocol = PROTOCOL_VERSION

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.port}"

    def asked(self, method: str) -> list[tuple[object, ...]]:
        return [params for name, params in self.requests if name == method]

    async def start(self) -> None:
        status = self._wrap("status", self._status)
        methods = {
            "ping": Method(self._wrap("ping", lambda connection, id: connection.reply(id, "pong")), ()),
            "status": Method(status, ()),
            "status_of": Method(lambda connection, id, group: status(connection, id), (str,)),
            "identity": Method(self._wrap("identity", self._identity), ()),
            "propose": Method(self._wrap("propose", self._propose), (str, bytes)),
            "query": Method(self._wrap("query", self._query), (str, int, bytes)),
            "keep_alive": Method(self._wrap("keep_alive", self._keep_alive), ExtendedTypes((str, int), int, int, bool)),
            "reconfigure": Method(self._wrap("reconfigure", self._reconfigure), (str, list)),
            "transfer": Method(self._wrap("transfer", self._transfer), (str, str)),
            "snapshot": Method(self._wrap("snapshot", self._snapshot), (str,)),
            "watch": Method(self._wrap("watch", self._watch), (str, int, bytes, bool)),
            "watch_share": Method(lambda connection, id, group: None, (str,)),
            "propose_batch": Method(_split_batch, (str, bytes)),
            "unwatch": Method(self._wrap("unwatch", self._unwatch), (str, int)),
            "follow": Method(self._wrap("follow", self._follow), (int, str)),
            "unfollow": Method(self._wrap("unfollow", self._unfollow), (int,)),
        }

        def make() -> ServerConnection:
            return ServerConnection(methods, on_open=self.connections.append, on_closed=self._on_closed)

        self._server = await asyncio.get_running_loop().create_server(make, "127.0.0.1", self.port)

    def crash(self) -> None:
        """Stops the node and its connections at once. `start` restarts it on the same port."""
        if self._server is not None:
            self._server.close()
            self._server = None
        self.drop_connections()
        self._held.clear()

    def drop_connections(self) -> None:
        for connection in list(self.connections):
            connection.abort("crashed")

    def release(self) -> None:
        """Executes the held requests and stops holding new ones."""
        self.holds.clear()
        held, self._held = self._held, []
        for work in held:
            work()

    @property
    def held_count(self) -> int:
        return len(self._held)

    def _on_closed(self, connection: ServerConnection) -> None:
        self.connections.remove(connection)
        for key in [key for key in self.watchers if key[0] is connection]:
            self.watchers.pop(key).close()

    def _wrap(self, method: str, handler: Callable[..., None]) -> Callable[..., None]:
        def handle(connection: ServerConnection, id: int, *params: object) -> None:
            self.requests.append((method, params))
            if self.is_silent:
                return
            chosen = self.handlers.get(method, handler)

            def work() -> None:
                try:
                    chosen(connection, id, *params)
                except QuorateError as error:
                    connection.fail(id, error)

            if method in self.holds:
                self._held.append(work)
            else:
                work()

        return handle

    def _status(self, connection: ServerConnection, id: int) -> None:
        cluster = self.cluster
        members = [
            {
                "name": node.name,
                "number": node.number,
                "voter": True,
                "storage": node.storage,
                "client_address": node.advertised or node.address,
            }
            for node in cluster.nodes.values()
            if node.name in cluster.member_names
        ]
        group = {
            "role": "leader" if cluster.leader is self else "follower",
            "term": cluster.term,
            "leader": cluster.leader.name if cluster.leader else "",
            "leader_address": (cluster.leader.advertised or cluster.leader.address) if cluster.leader else "",
            "revision": cluster.store.revision,
            "members": members,
            "free_number": cluster.free_number,
        }
        status = {"node": self.name, "cluster": self.cluster_id, "ready": self.is_ready, "client_count": self.client_count}
        connection.reply(id, status | {"protocol": self.protocol, "groups": {"default": group}})

    def _identity(self, connection: ServerConnection, id: int) -> None:
        connection.reply(id, {"node": self.name, "cluster": self.cluster_id, "storage": self.storage, "protocol": 1, "engine": "raft"})

    def _leading(self) -> None:
        if self.errors:
            raise self.errors.popleft()
        leader = self.cluster.leader
        if leader is not self:
            raise NotLeader(leader=leader.name if leader else None, address=(leader.advertised or leader.address) if leader else None)

    def _propose(self, connection: ServerConnection, id: int, group: str, command: bytes) -> None:
        self._leading()
        result = self.cluster.apply(command)
        if not self.loses_replies:
            connection.reply(id, result)

    def _query(self, connection: ServerConnection, id: int, group: str, consistency: int, query: bytes) -> None:
        if consistency == 1 or self.errors:
            self._leading()
        if self.cluster.leader is None and consistency != Consistency.LOCAL:
            raise Unavailable("no leader is known here")
        connection.reply(id, self.cluster.machine.query(query))

    def _keep_alive(self, connection: ServerConnection, id: int, group: str, lease: int, *ownership: int) -> None:
        self._leading()
        connection.reply(id, self.cluster.renew(lease))

    def _reconfigure(self, connection: ServerConnection, id: int, group: str, change: list[object]) -> None:
        self._leading()
        connection.reply(id, None)

    def _transfer(self, connection: ServerConnection, id: int, group: str, to: str) -> None:
        self._leading()
        self.cluster.lead(to or next(name for name in self.cluster.nodes if name != self.name))
        connection.reply(id, None)

    def _snapshot(self, connection: ServerConnection, id: int, group: str) -> None:
        connection.reply(id, {"id": f"s-{self.name}", "index": self.cluster.index, "term": self.cluster.term, "size": 10})

    def _watch(self, connection: ServerConnection, id: int, group: str, watch: int, request: bytes, is_supported: bool) -> None:
        start, end, from_revision, previous, *known = unpackb(request)
        sink, watcher = _Sink(self, connection), Watcher(watch, start, end, previous=previous)
        sink.watch(watcher, from_revision, *known)
        self.watchers[connection, watch] = sink
        connection.reply(id, watcher.reported + 1)
        self.feed()

    def _unwatch(self, connection: ServerConnection, id: int, group: str, watch: int) -> None:
        watcher = self.watchers.pop((connection, watch), None)
        if watcher is not None:
            watcher.close()
        connection.reply(id, None)

    def _follow(self, connection: ServerConnection, id: int, number: int, what: str) -> None:
        self._leading()
        self.followers[connection, number] = what
        connection.reply(id, f"follows {what}")

    def _unfollow(self, connection: ServerConnection, id: int, number: int) -> None:
        self.followers.pop((connection, number), None)
        connection.reply(id, None)

    def tell(self, what: str, *news: object) -> None:
        """Notifies all subscribers."""
        for (connection, number), followed in self.followers.items():
            if followed == what:
                connection.notify("follow", [number, *news])

    def feed(self) -> None:
        """Sends the pending events to watchers, unless this node lags."""
        self.hub.advance()
        while not self.lags and self._jobs:
            self._jobs.popleft()()


class _Sink(Sink):
    """Forwards a watcher's events to its connection."""

    def __init__(self, node: FakeNode, connection: ServerConnection) -> None:
        super().__init__(node.hub)
        self._batches_left = node.cluster.watches_break_after.popleft() if node.cluster.watches_break_after else 0
        self._connection = connection
        self._node = node

    def deliver(self, watcher: Watcher, batch: Batch) -> bool:
        self._node.sent_event_count += len(batch.events) * self._connection.is_open
        self._connection.notify("watch_events", [watcher.id, batch.encoded(watcher.with_previous)])
        self._batches_left -= 1
        if self._batches_left == 0:
            self._connection.close("broken")
        return True

    def end(self, watcher: Watcher, error: QuorateError) -> None:
        self._connection.notify("watch_end", [watcher.id, to_wire(error)])


class FakeCluster:
    """One log and its nodes. `applied` is every command that reached the log, in order, copies included."""

    def __init__(self, *names: str) -> None:
        self.store = KeyValueMachine()
        self.machine = Sessions(self.store)
        self.index = 0
        self.term = 1
        self.applied: list[bytes] = []
        self.nodes = {name: FakeNode(self, name, number) for number, name in enumerate(names, 1)}
        self.member_names = set(names)
        self.free_number: int | None = len(names) + 1
        self.watches_break_after: deque[int] = deque()
        """For each of the next watches, the number of batches after which it loses its connection. Later watches keep theirs."""
        self.leader: FakeNode | None = next(iter(self.nodes.values()))
        self.timing = VirtualClock(1_000)
        self._clients: list[Client] = []

    async def __aenter__(self) -> FakeCluster:
        for node in self.nodes.values():
            await node.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        for client in self._clients:
            for node in self.nodes.values():
                node.is_silent = False
                node.holds.clear()
            client.abort()
            await client.close()
        for node in self.nodes.values():
            node.crash()
        await spin()

    def __getitem__(self, name: str) -> FakeNode:
        return self.nodes[name]

    @property
    def endpoints(self) -> str:
        return ",".join(node.address for node in self.nodes.values())

    def client(self, **options: object) -> Client:
        """A client that has not been started; closed with the cluster."""
        options.setdefault("endpoints", self.endpoints)
        client = Client(**options, timing=self.timing, rng=Random(1))  # type: ignore[arg-type]
        self._clients.append(client)
        return client

    async def connected(self, **options: object) -> Client:
        """A client that knows the leader."""
        client = self.client(**options)
        return await self.finish(client.start())

    async def finish[T](self, work: Awaitable[T]) -> T:
        """Let time pass until `work` is done."""
        task = asyncio.ensure_future(work)
        for _ in range(STEPS_MAX):
            if task.done():
                break
            await self.timing.run_ms(10, turns=10)
        assert task.done(), f"the work has not finished after {STEPS_MAX} steps of the client's clock"
        return await task

    def lead(self, name: str | None) -> None:
        """Makes the node the leader of a new term. With None, there is no leader."""
        self.leader = self.nodes[name] if name else None
        if name:
            self.term += 1

    def apply(self, command: bytes) -> bytes:
        self.index += 1
        self.applied.append(command)
        result = self.machine.apply(Entry(self.index, self.term, self.index, Kind.COMMAND, command))
        for node in self.nodes.values():
            node.feed()
        return result

    def renew(self, lease: int) -> int:
        """A keep-alive; LeaseNotFound if there is no such lease."""
        found = self.store.leases.get(lease)
        if found is None:
            raise LeaseNotFound(f"lease {lease} has expired")
        return found.ttl_ms

    @property
    def writes(self) -> list[bytes]:
        """The commands that carry data, without the sessions' own."""
        return [command for command in self.applied if command[0] in (PLAIN, IN_SESSION)]
