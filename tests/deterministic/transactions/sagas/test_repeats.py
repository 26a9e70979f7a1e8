"""A repeated start or signal has no effect, however late it comes, and a different one is never taken for a repeat."""

import asyncio
from collections import OrderedDict
from dataclasses import dataclass

import pytest

from quorate.transactions import Closed
from quorate.transactions.model.records import pack
from quorate.transactions.model.sagas.commands import AdvanceRun, Denied, Event, EventKind, SendSignal, Started, StartRunOnce, WakeRuns
from quorate.transactions.model.sagas.records import DEFAULT_RETENTION_MS
from quorate.transactions.model.sagas.values import encode, fingerprint
from quorate.transactions.node.coordinator.digests import DAY_MS, SIGNAL_DAY_COUNT, START_DAY_COUNT
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from quorate.transactions.node.coordinator.sagas import transitions
from tests.deterministic.transactions.sagas.commands import apply, snapshot, start
from tests.deterministic.transactions.sagas.service import reached, shop, with_worker

__all__ = ["shop"]


@dataclass(frozen=True)
class Cart:
    items: object


def fingerprint_of(value):
    return fingerprint("shop/order/7", encode("the arguments", [[value], {}]))


@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: (value,), Cart], ids=["alone", "in a tuple", "in a dataclass"])
def test_only_equal_arguments_have_one_fingerprint(wrap):
    equal = [({"a": 1, "b": 2}, {"b": 2, "a": 1}), ({0, 8}, {8, 0}), ([{1: {"a": 1, "b": 2}}], [{1: {"b": 2, "a": 1}}])]
    different = [[1, 2], [2, 1], (1, 2), {1, 2}, {1: 2}, {2: 1}, ["set", 1, 2], ["set", 2, 1], OrderedDict({1: 3}), Cart(1), None, {}, []]

    for first, second in equal:
        assert encode("", first) != encode("", second)
        assert fingerprint_of(wrap(first)) == fingerprint_of(wrap(second))
    assert len(different) == len({fingerprint_of(wrap(each)) for each in different})


@with_worker
async def test_a_start_with_other_arguments_is_refused_while_the_run_waits_after_a_restart_and_after_its_end(shop):
    async def function(saga):
        await saga.receive("next")
        return shop.notes[-1] if shop.notes[-1] == "restarted" else await shop.order.restart(saga, "restarted")

    shop.function = function
    run = await shop.order.start("7", 10)
    for id, state in ("1", "waiting"), ("2", "waiting"), ("2", "ended"):
        await reached(run, state)
        await shop.order.start("7", 10)
        for other in 25, "restarted":
            with pytest.raises(Closed, match="started with other arguments"):
                await shop.order.start("7", other)
        await run.signal("next", id=id)
        await asyncio.sleep(1)

    assert ({10, "restarted"}, "restarted") == (set(shop.notes), await run.result())


def start_once(machine, number, retention_ms=DEFAULT_RETENTION_MS, cents=10):
    inner = start(number)
    inner.key, inner.retention_ms, inner.arguments = "shop/order/7", retention_ms, pack([[cents], {}])
    command = StartRunOnce(fingerprint(inner.key, inner.arguments), inner.row[1:])
    return command.result(apply(machine, command))


def after_days(machine, day_count):
    """Returns a replica that has been restored from a snapshot after this time."""
    machine.outcomes.clock.steady_ms += day_count * DAY_MS
    apply(machine, WakeRuns([]))
    list((restored := CoordinatorMachine()).restore([snapshot(machine)]))
    assert (snapshot(machine), machine.memory_use()) == (snapshot(restored), restored.memory_use())
    return restored


@pytest.mark.parametrize(
    ("ending", "first", "second", "day_count", "result"),
    [
        (EventKind.FINISH, {}, {}, 0, Denied),
        (EventKind.FINISH, {}, {}, START_DAY_COUNT, Denied),
        (EventKind.FINISH, {}, {}, START_DAY_COUNT + 1, Started),
        (EventKind.FINISH, {}, {"cents": 25}, 0, Started),
        (EventKind.FINISH, {}, {"retention_ms": DAY_MS}, 0, Started),
        (EventKind.FINISH, {"retention_ms": DAY_MS}, {"retention_ms": DAY_MS}, 0, Started),
        (EventKind.ROLL_BACK, {}, {}, 0, Started),
    ],
)
def test_a_start_does_not_repeat_committed_work_after_the_default_retention(ending, first, second, day_count, result):
    machine = CoordinatorMachine()
    apply(machine, AdvanceRun(start_once(machine, 1, **first).gid, "a.1", 1, 1, [Event(ending)]))
    machine = after_days(after_days(machine, 2), day_count)

    assert not machine.runs
    assert result is type(start_once(machine, 2, **second))


@pytest.mark.parametrize(("day_count", "unread"), [(SIGNAL_DAY_COUNT, []), (SIGNAL_DAY_COUNT + 1, ["event\n0"])])
def test_a_restarted_run_knows_all_signals_for_a_week_and_the_last_ones_for_ever(monkeypatch, day_count, unread):
    monkeypatch.setattr(transitions, "CARRIED_MAX", 1)
    machine, successor = CoordinatorMachine(), start(2)
    run = machine.runs.get(start_once(machine, 1).gid)
    read = (transitions.Signal(f"event\n{id}", b"", True) for id in "01")
    machine.runs.put(run._replace(signals=tuple(read)))
    apply(machine, AdvanceRun(run.gid, "a.1", 1, 1, [Event(EventKind.COMMIT), Event(EventKind.RESTART, 1, data=pack(successor.row))]))
    machine = after_days(machine, day_count)
    for id in "01":
        apply(machine, SendSignal(run.key, "event", b"", id))

    assert unread == [each.key for each in machine.runs.get(successor.gid).signals if not each.is_read]


@with_worker
async def test_retries_of_signals_are_ignored_after_many_restarts_but_not_by_a_new_run_with_the_same_id(shop, monkeypatch):
    monkeypatch.setattr(transitions, "CARRIED_MAX", 1)
    large = "x" * 2 * transitions.CARRIED_BYTES_MAX

    async def function(saga):
        seen, (name, value) = shop.notes[-1] or [], await saga.receive("event", "document", "end")
        return seen if name == "end" else await shop.order.restart(saga, [*seen, value and value[0]])

    for _ in range(2):
        run = await shop.start(function)
        for _ in range(2):
            for id in "abc":
                await run.signal("event", id, id=id)
            await run.signal("document", large)
            await asyncio.sleep(1)
        await run.signal("end")

        assert ["a", "b", "c", "x"] == await run.result()
        await asyncio.sleep(200)  # The retention expires.


def test_a_start_is_a_repeat_if_its_arguments_are_written_alike_or_reach_the_same_parameters(shop):
    async def first(saga, source, target, *rest, **options):
        await saga.wait("end")

    async def reordered(saga, target, source): ...

    async def renamed(saga, payer, payee): ...

    old, *_ = versions = [shop.coordinator.saga("pay", version=1 + index)(each) for index, each in enumerate([first, reordered, renamed])]
    repeats = [(0, "a", {"target": "b"}), (0, "", {"target": "b", "source": "a"}), (1, "ba", {}), (2, "ab", {})]
    others = [(0, "ba", {}), (0, "abc", {}), (0, "ab", {"fee": 1}), (1, "", {"target": "a", "source": "b"})]

    async def test():
        async with shop.coordinator:
            await old.start("7", "a", "b")
            for index, args, kwargs in repeats:
                await versions[index].start("7", *args, **kwargs)
            for index, args, kwargs in others:
                with pytest.raises(Closed, match="started with other arguments"):
                    await versions[index].start("7", *args, **kwargs)

    shop.run(test())


@pytest.mark.parametrize("stage", ["unread", "read", "ended", "carried", "remembered"])
@with_worker
async def test_a_signal_with_a_used_id_and_another_value_is_refused(shop, monkeypatch, stage):
    monkeypatch.setattr(transitions, "CARRIED_MAX", 1)

    async def function(saga):
        if shop.notes[-1] is None and stage != "unread":
            for _ in range(2 if stage == "remembered" else 1):
                await saga.receive("paid")
            if stage in ("carried", "remembered"):
                await shop.order.restart(saga, "restarted")
        if stage != "ended":
            await saga.wait("end")

    run = await shop.start(function)
    for id in "ab" if stage == "remembered" else "a":
        await run.signal("paid", {"cents": 10, "tip": 0}, id=id)
    await asyncio.sleep(1)
    await run.signal("paid", {"tip": 0, "cents": 10}, id="a")
    with pytest.raises(Closed, match="with this ID and another value"):
        await run.signal("paid", {"cents": 25, "tip": 0}, id="a")

    assert ("paid",) * (stage == "unread") == (await run.status()).unread_signals


@with_worker
async def test_a_signal_from_a_client_that_sends_no_fingerprint_is_a_repeat_in_either_order(shop):
    run = await shop.start(lambda saga: saga.wait("end"))
    await run.signal("paid", 1, id="a")
    for id in "ab":
        await shop.log.signal(SendSignal(run._key, "paid", encode("", 1), id))
    await run.signal("paid", 1, id="b")

    assert ("paid", "paid") == (await run.status()).unread_signals


def test_a_saga_without_a_retention_of_its_own_has_the_default_one(shop):
    async def function(saga): ...

    assert DEFAULT_RETENTION_MS == shop.coordinator.saga("other", version=1, retention=None)(function)._retention_ms
