"""Two services that share a cluster and use the same names for everything, with real nodes and real Coordinators in virtual time.

Invariant: every outcome that anyone reports is true. After `rolled back`, no change of the transaction is visible, then or later. After
`committed`, all of them are or will be, and the confirm handlers run. Once the faults end and the owners return, everything finishes.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from quorate.cluster.config.settings import TimingConfig
from quorate.cluster.http.caller import CALLER, HttpCaller
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.access.audit import Request
from quorate.errors import QuorateError, Refused
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.host import EPOCH_MS
from quorate.testkit.node_simulator.loop import Process
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.application.actions.actions import TccAction
from quorate.transactions.application.core.transaction import Transaction
from quorate.transactions.application.topics.branch import TopicsResource
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.errors import DuplicateTransaction
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.resources import TOPICS, BranchId, BranchResult
from quorate.transactions.model.topics.operations import Join
from quorate.transactions.node.callbacks import Votes
from quorate.transactions.node.coordinator.outcomes import RETAINED_MAX
from quorate.transactions.node.http_api import HttpApi
from quorate.transactions.node.openapi import routes_of
from tests.deterministic.transactions.simulated_database import DATA, Key, Server, SimulatedDatabase, Write

Fault = Callable[[], Awaitable[object]]

SERVICES = ("orders", "billing")
DATABASES = {"ledger": "xa", "stock": "at", "shop": "local"}
"""The mode of each database. Each service has its own database under each of these names."""
AIRLINE = "airline"
"""The external system that a service's saga step calls."""
XA, AT, TCC, STEP, KEY, MESSAGE, LOCAL = "xa", "at", "tcc", "step", "key", "message", "local"
LOGGED_PARTS = (XA, AT, TCC, STEP, KEY, MESSAGE)
"""The parts that can be combined in one transaction. LOCAL can be combined only with MESSAGE."""
WRITTEN, CONFIRMED = "written", "confirmed"
TOPIC = "events"
YEAR_MS = 365 * 24 * 3_600_000
TIMING = TimingConfig(election_timeout_ms=600, heartbeat_ms=200, lease_ms=250)

POINTS = (
    *("ledger prepare", "ledger finish", "stock commit", "stock undo", "stock forget"),
    *("shop try", "shop confirm", "shop cancel", "shop commit", "book", "cancel booking", "confirm booking"),
)
"""The points at which a campaign kills or pauses a process."""
RETAINED_COUNT = 8
PERIOD_S, RECORD_RETENTION_S = 12, 15


class Violation(Enum):
    VISIBLE_AFTER_ROLLBACK = "a change is visible although `rolled back` was reported"
    MISSING_AFTER_COMMIT = "a change or a confirmation is missing although `committed` was reported"
    NOT_ATOMIC = "only a part of a transaction has taken effect"
    MIXED = "`mixed` was reported although no participant acts on its own"
    UNFINISHED = "a transaction, a branch or a message is left waiting"
    REFUSES_NEW = "a new transaction fails although nothing is wrong any more"
    REPEATED = "a request or a message has taken effect twice"
    OVERRULED = "a branch was changed after an operator had resolved it"
    REPLICAS_DIFFER = "the nodes have different states"


class Abort(Exception):
    """The application's own reason to roll back."""


@dataclass
class Order:
    """One transaction, and what has been reported about it."""

    service: str
    expected: dict[str, str]
    """The value that each part has once the transaction has been committed and finished."""
    idempotency_key: str | None = None
    gid: str = ""
    error: str = ""
    reports: dict[Outcome, str] = field(default_factory=dict)
    """Who first reported each outcome."""


class Actor:
    """A simulated process. `faults` holds what happens when the process first reaches a point such as "ledger finish"."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.client, self.process = world.cluster.client(name)
        self.rng = Random(f"{world.cluster.seed}/{name}/actor")
        self.faults: dict[str, Fault] = {}

    def make_id(self, size: int) -> str:
        return self.rng.randbytes(size).hex()

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        self.world.tasks.append(task := self.process.spawn(work))
        return task

    def run(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Runs the work until it ends or this process stops. Returns its result, if it has one."""
        task = self.start(work)
        self.world.run_until(lambda: task.done() or not self.process.alive or self.process.is_paused)
        return task.result() if task.done() else None

    async def reach(self, point: str) -> None:
        if (fault := self.faults.pop(point, None)) is not None:
            await fault()

    def kill(self) -> None:
        self.world.cluster.streams.died(self.process, power_loss=False)
        self.process.kill()

    async def die(self) -> None:
        self.kill()
        await asyncio.Event().wait()

    async def pause(self) -> None:
        self.process.pause()
        await asyncio.sleep(0)


class Application(Actor):
    """A process of a service. The actions of release 1 have cancel handlers, and release 2 adds confirm handlers."""

    def __init__(self, world: World, service: str, release: int) -> None:
        super().__init__(world, f"{service}-{release}-{len(world.applications)}")
        self.service, self.release = service, release
        self.wall_clock_offset_ms = 0
        self.is_ready = False
        self.tx = Coordinator(self.client, make_id=self.make_id, service=service)
        self.keys = self.tx.keys()
        self.databases = {name: SimulatedDatabase(name, world.servers[service, name], mode, self.reach) for name, mode in DATABASES.items()}
        for database in self.databases.values():
            self.tx._participants.add_resource(database)
        self._declare_actions(world.servers[service, AIRLINE])
        world.applications.append(self)

    def _declare_actions(self, airline: Server) -> None:
        def setting(value: str | None) -> Callable[..., Awaitable[None]]:
            async def reserve(session: dict[Key, str | None], gid: str) -> None:
                session[Key(DATA, gid, TCC)] = value

            return reserve

        async def book(gid: str) -> str:
            await self.reach("book")
            if Key("cancelled", gid, STEP) in airline.rows:  # Only the external system can refuse a call after its compensation.
                raise Refused("the booking has been cancelled")
            airline.commit(Write.FIRST_PHASE, {Key(DATA, gid, STEP): WRITTEN})
            return f"ticket {gid}"

        async def cancel(gid: str) -> None:
            await self.reach("cancel booking")
            airline.commit(Write.HANDLER, {Key(DATA, gid, STEP): None, Key("cancelled", gid, STEP): True})

        async def confirm(gid: str, result: str) -> None:
            await self.reach("confirm booking")
            airline.commit(Write.HANDLER, {Key(DATA, gid, STEP): CONFIRMED if result == f"ticket {gid}" else "confirmed without a ticket"})

        self._reserve = TccAction("shop.reserve", setting(WRITTEN), self.tx._current, self.databases["shop"])
        self.tx._participants.add_action(self._reserve)
        self._reserve.cancel(setting(None))
        self._book = self.tx.action(book)
        self._book.cancel(cancel)
        if self.release == 2:
            self._reserve.confirm(setting(CONFIRMED))
            self._book.confirm(confirm)

    async def open(self) -> None:
        while not self.is_ready:
            try:
                await self.tx.__aenter__()
                self.is_ready = True
            except QuorateError:
                await asyncio.sleep(0.5)

    async def order(
        self, *parts: str, then: Fault | None = None, aborts: bool = False, timeout: float = 3, idempotency_key: str | None = None
    ) -> Order:
        """Runs a transaction with these parts. `then` happens at the end of its block."""
        expected = {part: CONFIRMED if part in (TCC, STEP) and self.release == 2 else WRITTEN for part in parts}
        order = Order(self.service, expected, idempotency_key)
        transaction = self.tx.begin(timeout=timeout, label=self.name, idempotency_key=idempotency_key)
        try:
            async with transaction:
                order.gid = transaction.gid
                self.world.orders[order.gid] = order
                for part in parts:
                    await self._write(transaction, part)
                if then is not None:
                    await then()
                if aborts:
                    raise Abort
        except DuplicateTransaction as duplicate:
            self.world.report(duplicate.gid, duplicate.outcome, f"DuplicateTransaction in {self.name}")
            if duplicate.outcome is Outcome.COMMITTED and self.world.orders[duplicate.gid].service != self.service:
                self.world.found(Violation.MISSING_AFTER_COMMIT, order)
        except (QuorateError, Abort) as error:
            order.error = repr(error)
        self.world.report(transaction.gid, transaction.outcome, f"the block in {self.name}")
        return order

    async def _write(self, transaction: Transaction, part: str) -> None:
        gid = transaction.gid
        if part in (XA, LOCAL):
            async with transaction._branches.work_on(self.databases["ledger" if part == XA else "shop"]) as session:
                session.changes[Key(DATA, gid, part)] = WRITTEN
        elif part == AT:
            await self.databases["stock"].write_with_undo(transaction, Key(DATA, gid, part), WRITTEN)
        elif part == KEY:
            await self.keys.put(gid, WRITTEN)
        elif part == MESSAGE:
            await transaction.send(TOPIC, "", key=gid)
        else:
            await (self._reserve if part == TCC else self._book)(gid)

    async def ask(self, gid: str) -> Outcome | None:
        with suppress(QuorateError):
            return self.world.report(gid, await self.tx.outcome(gid, timeout=0.3), f"outcome() in {self.name}")
        return None


class Operator(Actor):
    """Calls a node's HTTP handlers without sockets."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "operator")
        self.log = Administration(self.client, self.make_id)
        host = world.cluster.hosts["n1"]
        node = SimpleNamespace(name=host.name, unix_ms=lambda: world.true_ms() + host.wall_clock_offset_ms)
        api = HttpApi(node, SimpleNamespace(ask=self._ask_no_service), lambda: self.log)
        self._handlers = {(route.method, route.path): route.handler for route in routes_of(api.endpoints())}

    async def _ask_no_service(self, transaction: object, *, left: float) -> Votes:
        return Votes()

    async def request(self, method: str, path: str, gid: str = "", **body: object) -> dict[str, Any]:
        """Returns the body of the response, or an empty dictionary after an error."""

        async def read() -> bytes:
            return json.dumps(body).encode()

        CALLER.set(HttpCaller(Request("", "", path)))
        try:
            response = await self._handlers[method, path](SimpleNamespace(match_info={"gid": gid}, headers={}, read=read))
        except QuorateError:
            return {}
        document = json.loads(response.text)
        if "outcome" in document:
            self.world.report(document["gid"], Outcome(document["outcome"]), f"{method} {path}")
        return document

    async def ask(self, gid: str) -> dict[str, Any]:
        return await self.request("GET", "/transactions/{gid}", gid)

    async def decide(self, gid: str, decision: str) -> dict[str, Any]:
        return await self.request("POST", f"/transactions/{{gid}}/{decision}", gid)

    def invented_gid(self, offset_ms: int) -> str:
        """Returns the id of a transaction that never existed, and that can therefore never be reported as committed."""
        gid = f"{self.world.true_ms() + offset_ms:012x}{self.make_id(10)}"
        self.world.orders[gid] = Order("", {XA: WRITTEN}, gid=gid)
        return gid


class World:
    """The cluster, the databases and the processes of one run, and the checker of the invariant."""

    def __init__(self, cluster: SimulatedCluster, patch: pytest.MonkeyPatch) -> None:
        self.cluster = cluster
        self.patch = patch
        self.servers = {
            (service, name): Server(f"{service}.{name}", self._on_change)
            for service in (*SERVICES, "other")
            for name in (*DATABASES, AIRLINE)
        }
        self.applications: list[Application] = []
        self.tasks: list[asyncio.Task[Any]] = []
        self.orders: dict[str, Order] = {}
        self.violations: dict[Violation, str] = {}
        """The first example of each violation."""
        self.report_counts: Counter[Outcome] = Counter()
        self.resolved: dict[str, dict[str, str]] = {}
        """The changes that were visible when an operator resolved a transaction."""
        self.evicted_early: set[str] = set()
        """The transactions that may be reported as `mixed`. See `allow_early_evictions`."""
        self._brought_back: set[Key] = set()
        """The rows that a failover has brought back. They may be visible until the run ends."""
        self.operator = Operator(self)
        patch.setattr("time.time_ns", self._application_time_ns)

    # Set-up

    def start(self, service: str = "orders", release: int = 2) -> Application:
        application = Application(self, service, release)
        application.run(application.open())
        if TOPIC not in self.machine(TOPICS).topics:  # A topic retains the messages that one of its groups has not consumed.
            application.run(application.tx._messages.opened().write(Join(TOPIC, "audit")))
        return application

    def retain_few_outcomes(self, count: int = RETAINED_COUNT) -> None:
        self.patch.setattr("quorate.transactions.node.coordinator.outcomes.RETAINED_MAX", count)

    def allow_early_evictions(self) -> None:
        """Accepts `mixed` for a transaction whose outcome the broker evicts before its caller asks, as docs/start/guarantees.md does."""
        finish = TopicsResource.finish

        async def observe(resource: TopicsResource, branch: BranchId, **options: Any) -> BranchResult:
            result = await finish(resource, branch, **options)
            if result is BranchResult.HEURISTIC and self.effects()[branch.gid].get(MESSAGE):
                self.evicted_early.add(branch.gid)
            return result

        self.patch.setattr(TopicsResource, "finish", observe)

    def clean_up_early(self, period_s: int = PERIOD_S, retention_s: int = RECORD_RETENTION_S) -> None:
        """Scales the day of the log's clock, and the 60 days for which databases retain their records, down to seconds."""
        for name, value in {
            "node.coordinator.log_clock.PERIOD_MS": period_s * 1000,
            "node.coordinator.log_clock.STEP_MS_MAX": 1000,
            "node.retention.TICK_INTERVAL_MS": 500,
            "application.core.recovery.CLEANUP_INTERVAL_S": 1.0,
            "application.sql.tables.ROW_RETENTION_MS": retention_s * 1000,
            "application.core.protocol.SETTLE_AGE_MS_MAX": retention_s * 500,
        }.items():
            self.patch.setattr(f"quorate.transactions.{name}", value)

    # Time

    def true_ms(self) -> int:
        return EPOCH_MS + self.cluster.loop.now_ns // MILLISECOND

    def _application_time_ns(self) -> int:
        offsets: dict[Process, int] = {each.process: each.wall_clock_offset_ms for each in self.applications}
        offset_ms = 0
        with suppress(NotImplementedError):  # The caller is not a simulated process.
            offset_ms = offsets.get(self.cluster.loop.current, 0)
        return (self.true_ms() + offset_ms) * MILLISECOND

    def set_clocks(self, offset_ms: int) -> None:
        """Sets the wall clocks of all nodes."""
        for host in self.cluster.hosts.values():
            host.wall_clock_offset_ms = offset_ms

    def run_for(self, seconds: float) -> None:
        self.cluster.run(asyncio.sleep(seconds))

    def run_until(self, condition: Callable[[], object]) -> None:
        assert self.cluster.run_until(condition, 60 * SECOND)

    def fail_over(self, server: Server) -> None:
        server.fail_over(self._brought_back.add)

    # The invariant

    def machine(self, group: str) -> Any:
        """Returns the most advanced replica of a group."""
        return max(self.cluster.replicas(group), key=lambda replica: replica.applier.index).machine

    def report(self, gid: str, outcome: Outcome, source: str) -> Outcome:
        self.report_counts[outcome] += 1
        if (order := self.orders.get(gid)) is not None:
            order.reports.setdefault(outcome, source)
            for part in order.expected:
                self._on_change(Key(DATA, gid, part))
        return outcome

    def _on_change(self, key: Key) -> None:
        order = self.orders.get(key.gid)
        if order is None or key.table != DATA or key in self._brought_back or key.gid in self.resolved:
            return
        if Outcome.ROLLED_BACK in order.reports and any(key in server.rows for server in self.servers.values()):
            self.found(Violation.VISIBLE_AFTER_ROLLBACK, (key, order))

    def found(self, violation: Violation, example: object) -> None:
        self.violations.setdefault(violation, f"at {self.cluster.loop.time():.3f} s: {example}")

    def effects(self) -> dict[str, dict[str, str]]:
        """Returns the visible value of each part of each transaction. Keys and messages are never removed, so the end shows them all."""
        found: dict[str, dict[str, str]] = {gid: {} for gid in self.orders}
        for server in self.servers.values():
            for key in [key for key in server.rows if key.table == DATA]:
                found[key.gid][key.name] = server.rows[key]
        for gid in [gid for gid in found if gid.encode() in self.machine(DEFAULT_GROUP).store.records]:
            found[gid][KEY] = WRITTEN
        for message in self.machine(TOPICS).topics[TOPIC].messages.values():
            found.get(message.key, {})[MESSAGE] = WRITTEN
        return found

    def waiting(self) -> list[object]:
        """Returns everything that has not been finished."""
        topics = self.machine(TOPICS)
        return [
            *self.machine(GROUP).unfinished.values(),
            *self.machine(DEFAULT_GROUP).store.locks.branches,
            *topics.held.values(),
            *(failed for topic in topics.topics.values() for group in topic.groups.values() for failed in group.failed.values()),
            *(key for server in self.servers.values() for key in server.unfinished() if key.gid not in self.resolved),
        ]

    def living(self) -> list[Application]:
        return [each for each in self.applications if each.process.alive]

    def heal(self) -> None:
        self.cluster.heal()
        self.set_clocks(0)
        for server in self.servers.values():
            server.is_up = True
        for application in self.living():
            application.process.resume()
            application.wall_clock_offset_ms = 0
            for name, database in application.databases.items():
                database.server = self.servers[application.service, name]

    def finish(self, limit_s: int) -> dict[Violation, str]:
        """Ends all faults, lets the owners return, asks everybody for every outcome, and returns the violations of the whole run."""
        self.heal()
        self.run_until(lambda: all(self.cluster.leader(group) for group in self.cluster.groups) and self.cluster.has_converged())
        self.retain_few_outcomes(RETAINED_MAX)  # All replicas must change the limit at the same position in the log.
        for owner in sorted({(each.service, each.release) for each in self.applications} - {(e.service, e.release) for e in self.living()}):
            self.start(*owner)
        self.run_until(lambda: all(task.done() for task in self.tasks if any(task in each.process.tasks for each in self.living())))
        self._settle(limit_s)
        if self.machine(GROUP).outcomes.evicted_count:
            self.run_for(1.1)  # With a small limit, the count from the last heartbeat can already be too old for `Start`.
        for application in self.living():
            for parts in LOGGED_PARTS, (LOCAL, MESSAGE), (KEY,):
                if Outcome.COMMITTED not in (order := application.run(application.order(*parts))).reports:
                    self.found(Violation.REFUSES_NEW, order)
        if Violation.UNFINISHED not in self.violations:
            self._settle(limit_s)
        asking = [actor.start(actor.ask(gid)) for actor in (self.operator, *self.living()) for gid in self.orders]
        self.run_until(lambda: all(task.done() for task in asking) and self.cluster.has_converged())
        self._check_end()
        for task in [task for task in self.tasks if task.done()]:
            task.result()
        assert [] == [*self.cluster.loop.problems, *(host.failure for host in self.cluster.hosts.values() if host.failure)]
        return self.violations

    def _settle(self, limit_s: int) -> None:
        for _ in range(limit_s * 5):
            if not self.waiting():
                return
            self.run_for(0.2)
        self.found(Violation.UNFINISHED, self.waiting()[:3])

    def _check_end(self) -> None:
        effects = self.effects()
        for gid, order in self.orders.items():
            effect = effects[gid]
            checks = {
                Violation.VISIBLE_AFTER_ROLLBACK: Outcome.ROLLED_BACK in order.reports and effect,
                Violation.MISSING_AFTER_COMMIT: Outcome.COMMITTED in order.reports and effect != order.expected,
                Violation.NOT_ATOMIC: effect not in ({}, order.expected),
                Violation.MIXED: Outcome.MIXED in order.reports and gid not in self.evicted_early,
            }
            if gid in self.resolved:
                checks |= {Violation.OVERRULED: effect != self.resolved[gid], Violation.NOT_ATOMIC: False, Violation.MIXED: False}
            for violation, is_found in checks.items():
                if is_found:
                    self.found(violation, (effect, order))
        counts = Counter((each.service, each.idempotency_key) for gid, each in self.orders.items() if each.idempotency_key and effects[gid])
        counts.update(message.id for message in self.machine(TOPICS).topics[TOPIC].messages.values())
        if repeated := [what for what, count in counts.items() if count > 1]:
            self.found(Violation.REPEATED, repeated)
        if len(set(self.cluster.states().values())) > 1:
            self.found(Violation.REPLICAS_DIFFER, self.cluster.states())


@contextmanager
def simulated_world(seed: int, nodes: int) -> Iterator[World]:
    with pytest.MonkeyPatch.context() as patch, quiet_cluster(seed, RunSettings(nodes=nodes, timing=TIMING)) as cluster:
        world = World(cluster, patch)
        world.run_until(lambda: cluster.leader(TOPICS) and world.machine(TOPICS).version)  # Only then does the broker have its clock.
        yield world


class Campaign:
    """Random requests and faults. The seed also chooses whether outcomes are evicted."""

    OFFSETS_MS = (3_000, 90_000, 7_200_000, 100 * 24 * 3_600_000, 20 * YEAR_MS)

    def __init__(self, world: World) -> None:
        self.world = world
        self.rng = Random(f"{world.cluster.seed}/campaign")
        self.is_open = True
        self._evicts = world.cluster.seed % 2 == 1
        self._clock_fault_s = 0.0
        """The earliest time of the next clock fault on a node."""
        world.clean_up_early()
        if self._evicts:
            world.retain_few_outcomes()
            world.allow_early_evictions()
        for service in SERVICES:
            for release in 1, 2:
                self._load(world.start(service, release))
        world.operator.start(self._operate(world.operator))

    def _offset_ms(self, rng: Random) -> int:
        return rng.choice(self.OFFSETS_MS) * rng.choice((-1, 1))

    def _recent_gid(self, rng: Random) -> str:
        gids = list(self.world.orders) or [self.world.operator.invented_gid(0)]
        return rng.choice(gids[-rng.choice((2, 6, 40)) :])

    def _load(self, application: Application) -> None:
        application.start(self._work(application))
        application.start(self._inquire(application))

    async def _work(self, application: Application) -> None:
        rng = application.rng
        await application.open()
        while self.is_open:
            parts: Sequence[str] = rng.choice(((LOCAL,), (LOCAL, MESSAGE), (MESSAGE,), (KEY,), (KEY, MESSAGE)))
            key = None
            if rng.random() < 0.7:
                parts = rng.sample(LOGGED_PARTS, rng.randint(1, 4))
                key = rng.choice((None, f"request {len(self.world.orders) // 12}"))
            delay_s = rng.choice((0, 0, 0.2, 1.2))
            await application.order(
                *parts,
                then=lambda delay_s=delay_s: asyncio.sleep(delay_s),
                aborts=rng.random() < 0.25,
                timeout=rng.choice((1, 3, 10)),
                idempotency_key=key,
            )
            await asyncio.sleep(rng.random() * 0.5)

    async def _inquire(self, application: Application) -> None:
        while self.is_open:
            await asyncio.sleep(application.rng.random())
            if application.is_ready:
                await application.ask(self._recent_gid(application.rng))

    async def _operate(self, operator: Operator) -> None:
        rng = operator.rng
        while self.is_open:
            await asyncio.sleep(rng.random() * 0.5)
            gid = self._recent_gid(rng) if rng.random() < 0.7 else operator.invented_gid(self._offset_ms(rng))
            match rng.choice(("ask", "ask", "rollback", "commit", "begin")):
                case "ask":
                    await operator.ask(gid)
                case "begin":
                    if gid := (await operator.request("POST", "/transactions", timeout=2)).get("gid", ""):
                        self.world.orders[gid] = Order("", {}, gid=gid)
                case decision:
                    await operator.decide(gid, decision)

    def _later(self, seconds_max: float, action: Callable[..., object], *arguments: object) -> None:
        self.world.cluster.loop.call_later(self.rng.uniform(0.1, seconds_max), action, *arguments)

    def _replace(self, application: Application) -> None:
        if self.is_open:
            self._load(Application(self.world, application.service, application.release))

    def disturb(self) -> None:
        """Starts one fault, and schedules its end."""
        world, cluster, rng = self.world, self.world.cluster, self.rng
        application = rng.choice(world.living() or world.applications)
        host = rng.choice([*cluster.hosts.values()])
        name = rng.choice([*DATABASES])
        server = world.servers[application.service, name]
        point = rng.choice(POINTS)
        fault = rng.choice(("kill", "kill", "pause", "pause", "node", "cut", "clock", "clock", "own clock", "crash", "failover", "url"))

        async def die() -> None:
            cluster.schedule.after(rng.randrange(6 * SECOND), self._replace, application)
            await application.die()

        async def pause() -> None:
            cluster.schedule.after(rng.randrange(8 * SECOND), application.process.resume)
            await application.pause()

        async def crash() -> None:
            cluster.schedule.after(3 * MILLISECOND, server.crash)

        match fault:
            case "kill" | "pause" if rng.random() < 0.6:
                application.faults[point] = die if fault == "kill" else pause
            case "kill" | "pause":
                application.process.spawn(die() if fault == "kill" else pause())
            case "node" if rng.random() < 0.3:
                host.pause()
                self._later(3, host.resume)
            case "node" if host.is_up:
                host.crash(power_loss=rng.random() < 0.5)
                self._later(3, lambda: host.is_up or host.start())
            case "cut":
                leader = cluster.leader(rng.choice((GROUP, TOPICS)))
                cluster.cut([pair for pair in cluster.links() if leader in pair])
                self._later(3, cluster.restore)
            case "clock" if cluster.loop.time() >= self._clock_fault_s:
                # Records are safe only if a correct reading arrives in each period of the log's clock.
                self._clock_fault_s = cluster.loop.time() + PERIOD_S / 2
                offset_ms = self._offset_ms(rng)
                for each in rng.choice(([host], cluster.hosts.values())):
                    each.wall_clock_offset_ms = offset_ms
                self._later(PERIOD_S / 3, world.set_clocks, 0)
            case "own clock":
                application.wall_clock_offset_ms = rng.choice((0, self._offset_ms(rng)))
            case "crash" if rng.random() < 0.5:
                application.faults[f"{name} {'prepare' if name == 'ledger' else 'commit'}"] = crash
            case "crash":
                server.crash()
                server.is_up = False
                self._later(3, setattr, server, "is_up", True)
            case "failover" if not self._evicts:  # A branch that comes back after its outcome has been evicted needs an operator.
                for each in DATABASES:
                    world.fail_over(world.servers[application.service, each])
            case "url" if application.databases[name].identity:  # A process belongs to the database that it reaches first.
                application.databases[name].server = world.servers["other", name]
                self._later(5, setattr, application.databases[name], "server", server)

    def run(self, fault_count: int) -> dict[Violation, str]:
        for _ in range(fault_count):
            self.disturb()
            self.world.run_for(self.rng.choice((0.1, 0.5, 1.5)))
        self.is_open = False
        for application in self.world.applications:
            application.faults.clear()
        self.world.heal()
        self.world.run_for(0.1)  # A process that was paused may have yet to be killed.
        return self.world.finish(limit_s=60)
