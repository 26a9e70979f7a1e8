"""Runs of durable sagas share their workers and the storage without harming each other. Generated populations combine these cases."""

import asyncio
from collections import Counter

import pytest
from msgpack import packb

from quorate.errors import REGISTRY
from quorate.transactions import Refused
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.sagas.commands import (
    AdvanceRun,
    ClaimLimitedRun,
    ClaimRun,
    Event,
    EventKind,
    Offer,
    ReportResult,
    SignalRun,
)
from quorate.transactions.model.sagas.records import RunState
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from quorate.transactions.node.coordinator.sagas import queues, space
from quorate.transactions.node.coordinator.sagas.scheduler import Scheduler
from tests.deterministic.transactions.sagas.commands import NOW_MS, apply, start
from tests.deterministic.transactions.sagas.service import Service, fail, reached, shop
from tests.support.transactions.simulated_shop import simulated
from tests.support.waiting import until

__all__ = ["shop"]
ORDER, MAIL = "shop/order/1", "shop/mail/1"


class Leader:
    """A machine and its scheduler, with workers that claim whatever they are offered."""

    def __init__(self) -> None:
        self.machine, self.now_ms = CoordinatorMachine(), 0
        self.scheduler = Scheduler(self.machine.runs, {}, -10_000)
        self.machine.runs.on_changed = lambda old, run: self.scheduler.on_changed(old, run, self.now_ms, NOW_MS + self.now_ms)

    def apply(self, command):
        return apply(self.machine, command, NOW_MS + self.now_ms)

    def start(self, *numbers, name="order", version=1, lost_count=None):
        for number in numbers:
            command = start(number, "" if lost_count is None else "dead.1")
            command.key, command.version = f"shop/{name}/{number}", version
            self.apply(command)
            for epoch in range(1, (lost_count or 0) + 1):
                self.apply(ClaimRun(command.gid, "dead.1", epoch, 0))
        self.now_ms += 500 * (lost_count is not None)
        self.scheduler.poll(self.now_ms)

    def poll(self, worker, slot_count, sagas=None):
        """Returns the numbers of the runs that the worker has claimed."""
        held = [run.gid for run in self.machine.runs if run.is_held and run.worker == worker]
        result = self.scheduler.on_poll(worker, sagas or {ORDER: 0}, slot_count - len(held), held, self.now_ms, NOW_MS + self.now_ms)
        for offer in (Offer(*each) for each in result.offers):
            assert [0, True] == self.apply(ClaimLimitedRun(offer.gid, worker, *offer[1:]))
        return [int(each[0][12:], 16) for each in result.offers]

    def report(self, number, *kinds):
        run = self.machine.runs.get(start(number).gid)
        self.apply(AdvanceRun(run.gid, run.worker, run.epoch, run.sequence + 1, [Event(kind) for kind in kinds]))


@pytest.mark.parametrize("sagas", [(MAIL, ORDER), (ORDER, MAIL)])
def test_sagas_take_turns_at_a_single_free_slot(sagas):
    leader, served = Leader(), []
    leader.start(*range(10), name="mail")
    leader.start(*range(10, 20))
    for _ in range(6):
        leader.now_ms += 10
        [number] = leader.poll("a.1", 1, dict.fromkeys(sagas, 0))
        served.append(number >= 10)
        leader.report(number, EventKind.FINISH)

    assert served in ([True, False] * 3, [False, True] * 3)


def test_a_saga_with_slow_steps_neither_collects_all_slots_nor_loses_its_turn():
    leader, sagas, slow = Leader(), {MAIL: 0, ORDER: 0}, []
    leader.start(*range(100), name="mail")
    leader.start(*range(100, 200))
    for _ in range(35):
        leader.now_ms += 200
        for number in leader.poll("a.1", 4, sagas):
            slow.append(leader.now_ms) if number < 100 else leader.report(number, EventKind.FINISH)

    assert [200, 200, 200 + queues.OVERDUE_MS] == slow


def test_a_limit_spans_workers_and_versions_and_the_log_enforces_it():
    leader, sagas = Leader(), {ORDER: 2, "shop/order/2": 2}
    leader.start(0, lost_count=0)
    leader.start(1, 2, version=2)
    leader.start(3)

    assert ([0, 1], []) == (sorted(leader.poll("a.1", 9, sagas)), leader.poll("b.1", 9, sagas))
    leader.apply(ClaimLimitedRun(start(3).gid, "b.1", 0, 0, 2))
    assert RunState.READY == leader.machine.runs.get(start(3).gid).state
    leader.report(1, EventKind.SLEEP)
    assert 1 == len(leader.poll("b.1", 9, sagas))


def test_suspects_are_taken_one_at_a_time_beside_other_runs():
    leader = Leader()
    leader.start(0, 1, 2, lost_count=1)
    leader.start(3, 4, lost_count=0)

    assert ([0, 3, 4], []) == (sorted(leader.poll("a.1", 9)), leader.poll("a.1", 9))
    leader.report(0, EventKind.ACTION, EventKind.RETURNED)
    assert [1] == leader.poll("a.1", 9)
    leader.now_ms += queues.PROBATION_MS
    assert [2] == leader.poll("a.1", 9)


def test_one_worker_is_emptied_for_a_run_that_has_lost_three_and_then_executes_it_alone():
    leader = Leader()
    leader.start(1, 2)
    assert ([1], [2]) == (leader.poll("a.1", 1), leader.poll("b.1", 1))
    leader.start(0, lost_count=2)
    leader.start(3)
    assert ([], [3]) == (leader.poll("a.1", 9), leader.poll("b.1", 9))

    leader.report(1, EventKind.FINISH)
    leader.start(4)
    assert ([0], []) == (leader.poll("a.1", 9), leader.poll("a.1", 9))
    leader.report(0, EventKind.ACTION, EventKind.RETURNED)
    assert [4] == leader.poll("a.1", 9)


def test_a_worker_with_a_long_step_is_not_left_idle_for_a_suspect():
    leader = Leader()
    leader.start(1)
    leader.poll("a.1", 9)
    leader.start(0, lost_count=2)
    leader.start(2)
    assert [] == leader.poll("a.1", 9)
    leader.now_ms += queues.DRAIN_MS

    assert [2] == leader.poll("a.1", 9)


def test_each_worker_tries_a_declined_run_once_unless_an_attempt_has_shown_the_mistake():
    leader, tried = Leader(), []
    leader.start(0, 1)
    leader.poll("a.1", 9)
    leader.report(0, EventKind.HALT)
    leader.report(1, EventKind.ACTION)
    leader.report(1, EventKind.FAILED, EventKind.HALT)
    for worker in ("a.1", "b.1", "c.1") * 3:
        for number in leader.poll(worker, 9):
            tried.append((worker, number))
            leader.report(number, EventKind.HALT)

    assert [("b.1", 0), ("c.1", 0)] == tried


@pytest.mark.parametrize("release", [EventKind.HALT, EventKind.RELEASE])
def test_a_worker_that_gives_a_suspect_up_does_not_clear_it(release):
    leader = Leader()
    leader.start(0, lost_count=2)
    leader.poll("a.1", 9)
    leader.report(0, release)
    leader.start(1)

    assert ([0], 3) == (leader.poll("b.1", 9), leader.machine.runs.get(start(0).gid).lost_count)
    leader.report(0, EventKind.SLEEP)
    assert 0 == leader.machine.runs.get(start(0).gid).lost_count


def test_the_overdraft_is_bounded_and_its_last_resort_passes_on_from_a_stalled_run(monkeypatch):
    monkeypatch.setattr(space, "OVERDRAFT_BYTES", 4 * 65_536)
    leader = Leader()
    leader.start(*range(20))
    leader.poll("a.1", 20)

    def grow(exceeded_count=1):
        """Returns the runs that have stored a value and gone to sleep."""
        grown = []
        for run in [each for each in leader.machine.runs if each.is_held]:
            events = [Event(EventKind.ACTION, data=bytes(60_000)), Event(EventKind.RETURNED), Event(EventKind.SLEEP, 1, delay_ms=10**9)]
            command = AdvanceRun(run.gid, "a.1", 1, 1, events)
            entry = stamped(NOW_MS, packb(command.row))
            if leader.machine.space.grants_overdraft(leader.machine.runs, entry, exceeded_count, NOW_MS + leader.now_ms):
                grown.append(leader.apply(command))
        return len(grown)

    counts = [grow(), grow()]
    for _ in range(7):
        leader.now_ms += space.STALLED_MS
        counts.append(grow())

    assert ([3, 0, 1, 1, 1, 1, 1, 0, 0], 3) == (counts, grow(exceeded_count=2))


def test_signals_that_have_not_been_applied_yet_count_towards_the_overdraft(monkeypatch):
    monkeypatch.setattr(space, "OVERDRAFT_BYTES", 4 * 65_536)
    (leader := Leader()).start(*range(9))
    entries = [stamped(NOW_MS, packb(SignalRun(start(number).gid, "a", bytes(9_000)).row)) for number in range(9)]

    assert 3 == sum(leader.machine.space.grants_overdraft(leader.machine.runs, entry, 1, NOW_MS) for entry in entries)


def test_only_the_first_result_of_the_same_pending_call_is_accepted_late():
    leader, gid = Leader(), start(0).gid
    leader.start(0, lost_count=0)
    leader.report(0, EventKind.ACTION)
    leader.poll("b.1", 1)
    leader.report(0, EventKind.ACTION)
    checksum = leader.machine.runs.get(gid).pending.checksum
    reports = (1, checksum, b"index"), (0, checksum + 1, b"call"), (0, checksum, b"first"), (0, checksum, b"second")

    assert [1, 1, 0, 1] == [leader.apply(ReportResult(gid, *each))[0] for each in reports]
    leader.report(0, EventKind.RETURNED, EventKind.FINISH)
    assert (RunState.READY, [b"first"]) == ((run := leader.machine.runs.get(gid)).state, [step.value for step in run.steps])


def presume_dead(service):
    """Stops the polls of a worker whose steps continue, as if its process were frozen."""
    service.coordinator._sagas.worker._polling.cancel()


@simulated
async def test_the_result_of_a_worker_that_was_presumed_dead_is_used_and_its_successor_is_fenced(shop):
    peer = Service(shop.client)
    shop.step, peer.step = lambda _: asyncio.sleep(10, "first"), lambda _: asyncio.sleep(8, "second")
    peer.function = lambda _: peer.book()
    async with shop.coordinator, peer.coordinator, shop.coordinator.run_sagas():
        run = await shop.start(lambda _: shop.book())
        await until(lambda: shop.calls)
        presume_dead(shop)
        async with peer.coordinator.run_sagas():
            assert "first" == await run.result(timeout=30)

    assert (["book"], ["book"]) == (shop.calls, peer.calls)


@simulated
async def test_a_step_that_ends_after_its_failure_was_handled_is_compensated_again(shop):
    shop, peer = Service(shop.client, attempts=1), Service(shop.client, attempts=1)

    async def function(saga):
        try:
            return await saga.attempt(peer.book)
        except Exception:
            return "invoice"

    shop.step, peer.function = lambda _: asyncio.sleep(12, "receipt"), function
    async with shop.coordinator, peer.coordinator, shop.coordinator.run_sagas():
        run = await shop.start(lambda saga: saga.attempt(shop.book))
        await until(lambda: shop.calls)
        presume_dead(shop)
        async with peer.coordinator.run_sagas():
            assert "invoice" == await run.result(timeout=10)
            await asyncio.sleep(12)

    assert (["book", "cancel receipt"], ["cancel None"]) == (shop.calls, peer.calls)


@pytest.mark.parametrize(("attempts", "outcome", "call_count"), [(1, "rolled back", 1), (2, "committed", 3)])
@pytest.mark.parametrize("interruption", ["shutdown", "loss"])
@simulated
async def test_an_interruption_does_not_count_as_an_attempt_unless_only_one_is_allowed(shop, interruption, attempts, outcome, call_count):
    calls = []
    services = [Service(shop.client, calls=calls, attempts=attempts) for _ in range(3)]
    async with shop.coordinator:
        run = await shop.order.start("7")
        for number, service in enumerate(services, 1):
            service.function = lambda _, service=service: service.book()
            service.step = lambda _, number=number: asyncio.sleep(0 if number == 3 else 1_000)
            async with service.coordinator, service.coordinator.run_sagas(shutdown_timeout=0):
                await until(lambda number=number: len(calls) >= min(number, call_count + 1))
                if number == 3:
                    status = await reached(run, "ended")
                elif interruption == "loss":
                    service.coordinator._sagas.worker._log.write = lambda _: fail(Refused("the network is cut"))

    assert (outcome, call_count) == (status.outcome.value, calls.count("book"))


class Renamed(Refused):
    pass


@pytest.mark.parametrize("defect", ["function", "journal", "class"])
@simulated
async def test_a_later_worker_continues_a_run_that_the_first_could_not_serve(shop, defect, monkeypatch):
    def correct(service):
        async def function(saga):
            try:
                await service.book()
            except Renamed:
                return await saga.wait("paid")

        return function

    peer, shop.step = Service(shop.client), lambda _: fail(Renamed())
    peer.function = correct(peer)
    async with shop.coordinator, peer.coordinator, shop.coordinator.run_sagas():
        await reached(run := await shop.start(correct(shop)), "waiting")
        with monkeypatch.context() as patch:
            if defect == "class":
                patch.delitem(REGISTRY, "Renamed")
            else:
                shop.function = (lambda _: fail(KeyError())) if defect == "function" else lambda _: shop.hold()
            await run.signal("paid", 7)
            await reached(run, "stuck")
        async with peer.coordinator.run_sagas():
            assert 7 == await run.result(timeout=5)


@simulated
async def test_a_failed_step_is_retried_in_another_worker(shop):
    broken, working = Service(shop.client, attempts=2, backoff=1), Service(shop.client, attempts=2)
    broken.step, working.function = lambda _: fail(OSError("no route")), lambda _: working.book()
    async with broken.coordinator, working.coordinator, broken.coordinator.run_sagas(), working.coordinator.run_sagas():
        for id in range(5):
            await asyncio.sleep(1.2)
            await (await broken.start(lambda _: broken.book(), str(id))).result(timeout=5)

    assert 5 == len(broken.calls) == len(working.calls)


@simulated
async def test_a_declared_limit_holds_across_workers(shop):
    services, counts = [Service(shop.client, concurrency=3) for _ in range(2)], Counter()

    async def step(_):
        counts["now"] += 1
        counts["most"] = max(counts["most"], counts["now"])
        await asyncio.sleep(1)
        counts["now"] -= 1

    for service in services:
        service.step, service.function = step, lambda _, service=service: service.book()
    first, second = (service.coordinator for service in services)
    async with first, second, first.run_sagas(concurrency=2), second.run_sagas():
        await asyncio.sleep(0.5)
        runs = [await services[1].order.start(str(id)) for id in range(12)]
        await asyncio.gather(*(run.result(timeout=6) for run in runs))

    assert 3 == counts["most"]
