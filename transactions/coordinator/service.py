"""The coordinator at a node: commands and queries of its clients, and the work of the leader.

A command gets the leader's time in front. Processes that take part keep a subscription to the leader: over it they get the decisions that
they are to carry out, and by it the leader knows whether they live.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from importlib import import_module
from typing import TYPE_CHECKING, ClassVar

from msgpack import packb

from quorate.cluster.http.samples import Sample
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.node.services import Fact, HostingNode, Service
from quorate.cluster.wire.needs import OPERATOR, Permission, Verb
from quorate.cluster.wire.rpc import Method, ServerConnection
from quorate.errors import Unavailable
from quorate.protocols.shared import sessions
from quorate.transactions.coordinator.driver import Driver, Order, Worker
from quorate.transactions.coordinator.groups import GroupWorker, expire, finish_prepared, roll_back_unknown
from quorate.transactions.coordinator.machine import CoordinatorMachine, extends_transaction
from quorate.transactions.coordinator.settings import TransactionsSettings
from quorate.transactions.coordinator.unfinished import fact, local_machine, samples, survey
from quorate.transactions.encoding import stamped
from quorate.transactions.records import GROUP, State
from quorate.transactions.tasks import wait_until_set

if TYPE_CHECKING:
    from aiohttp.web import RouteDef
    from pydantic import BaseModel

    from quorate.cluster.replica.replica import Replica
    from quorate.transactions.coordinator.callbacks import Connections

TAKES_PART, LOOKS = (Permission(Verb.WRITE, GROUP),), (Permission(Verb.READ, GROUP),)
"""Any process may finish what another has left, so the rights are to all transactions."""
WAITING_MAX = 10_000
"""Requests that wait for decisions; further ones are answered at once, and asked again."""
WAIT_MS_MAX = 60_000


class TransactionsService(Service):
    """Hosted by every node, in a group of its own."""

    name = "transactions"
    Settings = TransactionsSettings
    groups: ClassVar[tuple[str, ...]] = (GROUP,)
    http_modules = ("quorate.transactions.coordinator.http_api",)

    @classmethod
    def machine(cls) -> CoordinatorMachine:
        return CoordinatorMachine()

    def __init__(self, node: HostingNode, settings: "BaseModel") -> None:
        super().__init__(node, settings)
        assert isinstance(settings, TransactionsSettings), settings
        self.settings = settings
        if settings.services:  # The leader calls them with aiohttp, whose import must not block a serving node.
            import_module("quorate.transactions.coordinator.callbacks")
        self.driver: Driver | None = None
        """While this node leads."""
        self._connections: Connections | None = None
        self._waiting: dict[str, list[Callable[[], None]]] = {}
        """What answers those that wait for the decision of a transaction."""
        self._waiting_count = 0

    may_use_quota_reserve = staticmethod(extends_transaction)

    @property
    def connections(self) -> "Connections":
        """To the leader and to the services of the configuration."""
        if self._connections is None:
            from quorate.transactions.coordinator.callbacks import Connections  # a client, which few nodes need

            self._connections = Connections(self.node, self.settings.services)
        return self._connections

    def methods(self) -> Mapping[str, Method]:
        return {
            "transactions_write": Method(self._write, (bytes,), TAKES_PART),
            "transactions_work": Method(self._work, (int, str, list), TAKES_PART),
            "transactions_leave": Method(self._leave, (int,), TAKES_PART),
            "transactions_alive": Method(self._alive, (str,), TAKES_PART),
            "transactions_failed": Method(self._failed, (str, str, str), TAKES_PART),
            "transactions_unfinished": Method(self._unfinished, (str, int), LOOKS),
            "transactions_retry": Method(self._retry, (str, str), TAKES_PART),
            "transactions_settled": Method(self._settled, (str, int), TAKES_PART),
        }

    def routes(self) -> "Iterable[RouteDef]":
        from quorate.transactions.coordinator.http_api import HttpApi

        return HttpApi(self.node, self.settings, self.connections).routes()

    def hosts(self) -> Iterable[str]:
        return self.settings.hosts

    def needs_of_route(self, method: str, path: str) -> Iterable[Permission]:
        """A participant needs no `operate`, with which it could take a backup of everything."""
        if method == "POST":
            return TAKES_PART
        return OPERATOR if path == "/transactions" else LOOKS

    def samples(self) -> Iterable[Sample]:
        for replica in self.node.replicas:
            if replica.group == GROUP and isinstance(replica.machine, CoordinatorMachine):
                yield from samples(replica.machine, self.node.unix_ms())

    def facts(self) -> Iterable[Fact]:
        if any(replica.group == GROUP for replica in self.node.replicas):
            yield fact(local_machine(self.node), self.node.unix_ms())

    # What clients call

    def _write(self, connection: ServerConnection, id: int, command: bytes) -> None:
        """Replicate one command; the machine's result comes behind the status byte of a command outside any session."""
        self.node.replica(GROUP).propose_for(connection, id, sessions.plain(stamped(self.node.unix_ms(), command)))

    def _work(self, connection: ServerConnection, id: int, number: int, worker_id: str, capabilities: list[str]) -> None:
        """A process offers to carry out decisions: they come as notifications."""
        driver = self._leading()

        def send(order: Order) -> None:
            connection.notify("transactions_work", [number, order.transaction.gid, order.commit, packb(order.branch)])

        worker = Worker(worker_id, frozenset(map(str, capabilities)), send, self.node.clock.now_ms())
        driver.on_worker(worker)

        def on_lost() -> None:
            worker.lost_ms = self.node.clock.now_ms()

        connection.at_end.append(on_lost)
        connection.reply(id, self.node.replica(GROUP).core.status.term)

    def _leave(self, connection: ServerConnection, id: int, number: int) -> None:
        """The subscription ends with its connection, or when the process is silent."""
        connection.reply(id, None)

    def _alive(self, connection: ServerConnection, id: int, worker_id: str) -> None:
        connection.reply(id, self._leading().on_heard(worker_id, self.node.clock.now_ms()))

    def _failed(self, connection: ServerConnection, id: int, gid: str, branch: str, error: str) -> None:
        self._leading().on_failed(gid, branch, error)
        connection.reply(id, None)

    def _unfinished(self, connection: ServerConnection, id: int, gid: str, limit: int) -> None:
        """For people: of one transaction, or the most urgent ones."""
        driver = self._leading()
        now_ms, unix_ms = self.node.clock.now_ms(), self.node.unix_ms()
        connection.reply(id, survey(driver.machine, driver, gid=gid, limit=limit, now_ms=now_ms, unix_ms=unix_ms))

    def _retry(self, connection: ServerConnection, id: int, gid: str, database: str) -> None:
        connection.reply(id, self._leading().retry(self.node.clock.now_ms(), gid=gid, database=database))

    def _settled(self, connection: ServerConnection, id: int, gid: str, timeout_ms: int) -> None:
        """Answered once the transaction is decided, or the time is over."""
        machine = self._leading().machine
        transaction = machine.unfinished.get(gid)
        if transaction is None or transaction.state != State.ACTIVE or self._waiting_count >= WAITING_MAX:
            connection.reply(id, None)
            return
        self._waiting_count += 1

        def answer() -> None:
            """Once."""
            if answer in waiting:
                waiting.remove(answer)
                if not waiting and self._waiting.get(gid) is waiting:
                    del self._waiting[gid]
                self._waiting_count -= 1
                timer.cancel()
                connection.reply(id, None)

        waiting = self._waiting.setdefault(gid, [])
        waiting.append(answer)
        timer = asyncio.get_running_loop().call_later(min(max(timeout_ms, 0), WAIT_MS_MAX) / 1000, answer)

    def _on_settled(self, gid: str) -> None:
        for answer in list(self._waiting.pop(gid, ())):
            answer()

    def _leading(self) -> Driver:
        replica = self.node.replica(GROUP)
        if self.driver is None:
            if replica.is_leader:
                raise Unavailable(f"{self.node.name} leads the coordinator since just now; ask again")
            raise replica.not_leader()
        return self.driver

    # What the leader does

    async def lead(self, replica: "Replica") -> None:
        machine = replica.machine
        if isinstance(machine, KeyValueMachine):
            await finish_prepared(self.node, replica, machine, GROUP)
        if replica.group != GROUP or not isinstance(machine, CoordinatorMachine):
            return
        driver = self.driver = Driver(machine, self.node.clock.now_ms())
        decided = asyncio.Event()

        def on_decided(gid: str) -> None:
            driver.on_decided(gid)
            decided.set()

        machine.on_decided = on_decided
        machine.on_settled = self._on_settled
        groups = GroupWorker(self.node, replica, machine, driver)
        looking = self.node.start(roll_back_unknown(self.node, replica, machine))
        try:
            async with self._calling_services(driver):
                async for _ in replica.changes():
                    while (wait_ms := driver.wait_ms()) is not None:
                        groups.offer()
                        due = driver.look(self.node.clock.now_ms(), self.node.unix_ms())
                        for worker, order in due.orders:
                            worker.send(order)
                        await expire(self.node, replica, due.expired)
                        await wait_until_set(decided, wait_ms / 1000)
                        decided.clear()
        finally:
            looking.cancel()
            machine.on_decided = machine.on_settled = self.driver = None
            for gid in list(self._waiting):
                self._on_settled(gid)

    @asynccontextmanager
    async def _calling_services(self, driver: Driver) -> AsyncIterator[None]:
        """This node carries out decisions at the services of its configuration."""
        if not self.settings.services:
            yield
            return
        from quorate.transactions.coordinator.callbacks import Finishing

        finishing = Finishing(self.settings.services, self.connections.callbacks(), driver, self.connections.log)
        driver.on_worker(finishing.worker)
        try:
            yield
        finally:
            await finishing.close()
