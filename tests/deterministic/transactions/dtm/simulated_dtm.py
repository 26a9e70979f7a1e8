"""Callers and participants of dtm's protocol around real nodes, in virtual time. The participants have dtm's barrier.

Requests are slow, refused, repeated and lost, and leaders crash, pause and are cut off while their calls are under way.
"""

import asyncio
import json
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from random import Random
from types import SimpleNamespace

import pytest

from quorate.cluster.config.settings import TimingConfig
from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.records import GROUP
from quorate.transactions.node.allowed_services import AllowedServices
from quorate.transactions.node.dtm.api import PREFIX, DtmApi
from quorate.transactions.node.http_client import HttpClient, HttpRequest, HttpResponse, NoResponse

BASE = "http://participants.test"
TIMING = TimingConfig(election_timeout_ms=600, heartbeat_ms=200, lease_ms=250)
CALLER_COUNT = 4


class Violation(Enum):
    NOT_ATOMIC = "the effects differ from the final status"
    OUT_OF_ORDER = "a step took effect, or was undone, before the step that it must follow"
    WRONG_RESPONSE = "a response contradicts the final status"
    LOST_MESSAGE = "a message was delivered without its local transaction, or the reverse"
    UNFINISHED = "a transaction is left waiting"
    REPLICAS_DIFFER = "the nodes have different states"


@dataclass
class Deal:
    """One transaction, with the barrier table and the data of its participants."""

    gid: str
    kind: str
    after: list[list[int]]
    """The steps that each step must follow."""
    barrier: set[tuple[int, str]] = field(default_factory=set)
    applied: set[int] = field(default_factory=set)
    confirmed: set[int] = field(default_factory=set)
    has_local_commit: bool | None = None
    promised: str = ""
    """The final status that a response has implied."""


class World:
    def __init__(self, cluster: SimulatedCluster, patch: pytest.MonkeyPatch) -> None:
        self.cluster, self.rng = cluster, Random(f"{cluster.seed}/dtm")
        self.deals: dict[str, Deal] = {}
        self.violations: dict[Violation, str] = {}
        self.statuses: Counter[tuple[str, str | None]] = Counter()
        self.is_open = True
        client, self.process = cluster.client("callers")
        self.log = Administration(client, self._make_id)
        patch.setattr(HttpClient, "open", lambda client: asyncio.sleep(0))
        patch.setattr(HttpClient, "send", lambda client, request: self._send(request))
        patch.setattr("quorate.transactions.node.dtm.api.token_hex", self._make_id)
        node = SimpleNamespace(unix_ms=cluster.hosts["n1"].unix_ms)
        self.api = DtmApi(node, AllowedServices({"all": BASE}, dict, None), lambda: self.log, bool)

    def _make_id(self, size: int) -> str:
        return self.rng.randbytes(size).hex()

    def run(self, work):
        task = self.process.spawn(work)
        assert self.cluster.run_until(task.done, 600 * SECOND)
        return task.result()

    def found(self, violation: Violation, example: object) -> None:
        self.violations.setdefault(violation, f"at {self.cluster.loop.time():.3f} s: {example}")

    # Participants

    async def _send(self, request: HttpRequest) -> HttpResponse:
        """The request travels on even if its sender dies or gives up."""
        status, query = asyncio.get_running_loop().create_future(), request.url.query
        fate = self.rng.choices(("fine", "slow", "lost", "broken", "repeated"), (10, 3, 1, 1, 1))[0] if self.is_open else "fine"

        def arrive() -> None:
            result = 500 if fate == "broken" else self.serve(self.deals[query["gid"]], int(query["branch_id"]) - 1, query["op"])
            if fate != "lost" and not status.done():
                status.set_result(result)

        for longest_ms in {"slow": [2_500], "repeated": [30, 4_000]}.get(fate, [30]):
            self.cluster.schedule.after(self.rng.randrange(1, longest_ms * MILLISECOND), arrive)
        try:
            async with asyncio.timeout(request.timeout_s):
                return HttpResponse(await status, "")
        except TimeoutError:
            raise NoResponse("timed out") from None

    def serve(self, deal: Deal, step: int, op: str) -> int:
        if op == "msg":
            deal.has_local_commit = bool(deal.has_local_commit)  # The check-back's row makes a later local transaction fail.
            return 200 if deal.has_local_commit else 409
        if op in ("confirm", "commit"):
            deal.confirmed.add(step)
        elif op in ("action", "try") and (step, "do") not in deal.barrier:
            if self.is_open and self.rng.random() < 0.15:
                return self.rng.choice((409, 425))
            if not deal.applied.issuperset(deal.after[step]):
                self.found(Violation.OUT_OF_ORDER, (op, step, deal))
            deal.barrier.add((step, "do"))
            deal.applied.add(step)
        elif op in ("compensate", "cancel", "rollback"):
            if step in deal.applied and any(step in deal.after[later] for later in deal.applied):
                self.found(Violation.OUT_OF_ORDER, (op, step, deal))
            deal.barrier.add((step, "do"))
            deal.applied.discard(step)
        return 200

    # Callers

    async def post(self, operation: str, deal: Deal, **fields: object) -> int:
        async def read() -> bytes:
            return json.dumps({"gid": deal.gid, "trans_type": deal.kind, "request_timeout": 2, **fields}).encode()

        with suppress(QuorateError):
            return (await self.api.routes["POST", PREFIX + operation](SimpleNamespace(read=read))).status
        return 503

    async def status(self, deal: Deal) -> str | None:
        response = await self.api.routes["GET", PREFIX + "query"](SimpleNamespace(query={"gid": deal.gid}))
        return (json.loads(response.text)["transaction"] or {}).get("status")

    async def call(self) -> None:
        while self.is_open:
            rng, kind = self.rng, self.rng.choice(("saga", "saga", "saga", "tcc", "xa", "msg"))
            is_concurrent = kind == "xa" or (kind == "saga" and rng.random() < 0.4)
            steps = range(rng.randint(1, 5))
            after = [
                rng.sample(range(step), rng.randint(0, step * (kind != "xa"))) if is_concurrent else [step - 1][:step] for step in steps
            ]
            deal = Deal(f"deal {len(self.deals)}", kind, after)
            self.deals[deal.gid] = deal
            calls = {"steps": [{"action": BASE, "compensate": BASE}] * len(steps), "payloads": ["{}"] * len(steps)}
            if kind == "saga":
                options = {"timeout_to_fail": rng.choice((0, 1, 3)), "retry_limit": rng.choice((0, 0, 1))}
                options["custom_data"] = json.dumps({"concurrent": is_concurrent, "orders": dict(enumerate(after))})
                for _ in range(rng.choice((1, 1, 2))):
                    await self.post("submit", deal, **calls, **options)
                    await asyncio.sleep(rng.random() / 2)
            elif kind == "msg":
                await self._send_message(deal, calls)
            else:
                await self._try_branches(deal)

    async def _send_message(self, deal: Deal, calls: dict[str, object]) -> None:
        if await self.post("prepare", deal, query_prepared=BASE, timeout_to_fail=1, **calls) == 200:
            await asyncio.sleep(self.rng.random() * 1.5)
            if deal.has_local_commit is None:
                deal.has_local_commit = self.rng.random() < 0.7
            if self.rng.random() < 0.6:
                await self.post("submit" if deal.has_local_commit else "abort", deal, **calls)

    async def _try_branches(self, deal: Deal) -> None:
        is_ready = await self.post("prepare", deal, timeout_to_fail=2) == 200
        for step in range(len(deal.after)):
            is_ready = (
                is_ready and await self.post("registerBranch", deal, branch_id=f"{step + 1:02}", confirm=BASE, cancel=BASE, url=BASE) == 200
            )
            await asyncio.sleep(self.rng.random() ** 4)
            is_ready = is_ready and self.serve(deal, step, "try") == 200
        if self.rng.random() < 0.8 and await self.post("submit" if is_ready else "abort", deal) == 200:
            deal.promised = "succeed" if is_ready else "failed"

    # Faults and the verdict

    def disturb(self) -> None:
        cluster, rng = self.cluster, self.rng
        host = cluster.hosts[cluster.leader(GROUP) or rng.choice([*cluster.hosts])]
        later_ns = rng.randrange(SECOND, 4 * SECOND)
        match rng.choice(("crash", "pause", "cut", "operator")):
            case "crash" if host.is_up:
                host.crash(power_loss=rng.random() < 0.5)
                cluster.schedule.after(later_ns, lambda: host.is_up or host.start())
            case "pause" if host.is_up:
                host.pause()
                cluster.schedule.after(later_ns, host.resume)
            case "cut":
                cluster.cut([pair for pair in cluster.links() if host.name in pair])
                cluster.schedule.after(later_ns, cluster.restore)
            case "operator":
                self.process.spawn(self._roll_back_a_saga())

    async def _roll_back_a_saga(self) -> None:
        with suppress(QuorateError):
            if gids := [each.gid async for each in self.log.unfinished() if each.worker == "dtm saga"]:
                await self.log.decide(self.rng.choice(gids), commit=False, reason="an operator", timeout=5)

    def check(self) -> None:
        if not self.cluster.run_until(lambda: not any(each.machine.unfinished for each in self.cluster.replicas(GROUP)), 120 * SECOND):
            self.found(Violation.UNFINISHED, next(self.cluster.replicas(GROUP)).machine.dtm.unfinished)
        self.cluster.run_for(5 * SECOND)  # The last repeats arrive.
        for deal in self.deals.values():
            status, steps = self.run(self.status(deal)), set(range(len(deal.after)))
            self.statuses[deal.kind, status] += 1
            wanted = steps if status == "succeed" else set()
            if deal.applied != wanted or deal.confirmed != (wanted if deal.kind in ("tcc", "xa") else set()):
                self.found(Violation.NOT_ATOMIC, (status, deal))
            if deal.promised not in ("", status):
                self.found(Violation.WRONG_RESPONSE, (status, deal))
            if deal.kind == "msg" and bool(deal.has_local_commit) != (status == "succeed"):
                self.found(Violation.LOST_MESSAGE, (status, deal))
        if not self.cluster.run_until(self.cluster.has_converged, 30 * SECOND) or len(set(self.cluster.states().values())) != 1:
            self.found(Violation.REPLICAS_DIFFER, self.cluster.states())


def campaign(seed: int, fault_count: int = 4) -> World:
    with pytest.MonkeyPatch.context() as patch, quiet_cluster(seed, RunSettings(nodes=3, timing=TIMING)) as cluster:
        world = World(cluster, patch)
        assert cluster.run_until(lambda: cluster.leader(GROUP), 30 * SECOND)
        world.run(world.log.allow("all", BASE))
        callers = [world.process.spawn(world.call()) for _ in range(CALLER_COUNT)]
        for _ in range(fault_count):
            cluster.run_for(world.rng.randrange(SECOND // 2, 3 * SECOND))
            world.disturb()
        cluster.run_for(SECOND)
        world.is_open = False
        cluster.heal()
        assert cluster.run_until(lambda: all(caller.done() for caller in callers), 60 * SECOND)
        for caller in callers:
            caller.result()
        world.check()
        return world
