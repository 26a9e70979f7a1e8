"""A run calls other sagas, whose actions belong to its outcome until it commits."""

import asyncio

import pytest

from quorate.transactions import Closed, Coordinator, Mixed, Refused, RemoteSaga, RolledBack
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.sagas.commands import Intervention
from quorate.transactions.model.sagas.records import CHILDREN_MAX, RunState
from quorate.transactions.node.coordinator.sagas import decisions, transitions
from tests.deterministic.transactions.sagas.service import fail, in_turn, reached, shop
from tests.support.waiting import until

__all__ = ["shop"]


class PartSoldOut(Refused):
    pass


@pytest.fixture
def family(shop):
    """Returns a function that runs a test in a worker with one slot. The body of the saga `part` is `shop.child(saga, item)`."""

    @shop.coordinator.saga("part", version=1, timeout=50)
    async def part(saga, item):
        return await shop.child(saga, item)

    async def inside(test):
        async with shop.coordinator, shop.coordinator.run_sagas(concurrency=1):
            await test()

    shop.part, shop.child = part, lambda saga, item: shop.book(item)
    shop.parts = lambda *items, **options: lambda saga: saga.gather(map(part.child, items), **options)
    return lambda test: shop.run(inside(test))


def unfinished(shop):
    return list(next(shop.cluster.replicas(GROUP)).machine.runs.unfinished.values())


def refusing(shop, refused_item):
    async def child(saga, item):
        await shop.hold(item)
        if item == refused_item:
            await saga.sleep(1)
            raise PartSoldOut("sold out", item=item)
        return item

    return child


async def caught(operation):
    try:
        return await operation
    except (Refused, Mixed) as error:
        return type(error).__name__, error.details.get("item")


@pytest.mark.parametrize("count", [3, pytest.param(CHILDREN_MAX, marks=pytest.mark.full)])
def test_the_results_come_in_the_order_of_the_calls_and_the_parent_needs_no_slot(shop, family, count):
    async def child(saga, item):
        await saga.sleep(3 - item % 3)
        return await shop.hold(item)

    @family
    async def _():
        shop.child = child
        assert [*range(count)] == await (await shop.start(shop.parts(*range(count)))).result(timeout=500)
        assert ["hold"] * count == shop.calls[:count]
        assert sorted(f"confirm {item}" for item in range(count)) == sorted(shop.calls[count:])
        assert ([], 2) == (unfinished(shop), len(shop.notes))  # The parent is replayed once, and not for each child.


def test_a_rollback_reaches_finished_and_running_children_in_the_order_of_the_journal(shop, family):
    async def child(saga, item):
        await shop.book(item)
        return item == "running" and await saga.wait("never")

    @family
    async def _():
        shop.child = child
        steps = (lambda _: shop.book("first"), shop.parts("finished"), lambda _: shop.book("middle"), shop.parts("running"))
        run = await shop.start(in_turn(*steps))
        await until(lambda: len(shop.calls) == 4 and all(each.state == RunState.WAITING for each in unfinished(shop)), "all runs wait")
        await run.cancel()
        with pytest.raises(RolledBack):
            await run.result(timeout=10)
        assert ["cancel running", "cancel middle", "cancel finished", "cancel first"] == shop.calls[4:]
        assert [] == unfinished(shop)


@pytest.mark.parametrize(
    ("has_committed", "return_exceptions", "sibling"),
    [(False, False, "cancel 1"), (False, True, "confirm 1"), (True, False, "confirm 1"), (True, True, "confirm 1")],
)
def test_a_refusal_reaches_the_parent_with_its_class_after_its_compensation(shop, family, has_committed, return_exceptions, sibling):
    async def function(saga):
        if has_committed:
            await saga.commit()
        try:
            first, refusal = await shop.parts(1, 2, return_exceptions=return_exceptions)(saga)
        except PartSoldOut as error:
            first, refusal = None, error
        return first, type(refusal).__name__, refusal.details, await saga.record("calls", lambda: "cancel 2" in shop.calls)

    @family
    async def _():
        shop.child = refusing(shop, 2)
        assert (1 if return_exceptions else None, "PartSoldOut", {"item": 2}, True) == await (await shop.start(function)).result(timeout=10)
        assert sorted(["hold", "hold", "cancel 2", sibling]) == sorted(shop.calls)


def test_the_deadline_of_a_child_applies_only_until_it_returns(shop, family):
    @family
    async def _():
        assert None is await (await shop.start(in_turn(shop.parts(1), lambda saga: saga.sleep(70)))).result(timeout=90)
        shop.child = lambda saga, item: saga.wait("never")
        with pytest.raises(RolledBack, match="the child shop/part was rolled back: its deadline has passed"):
            await (await shop.start(shop.parts(2), "8")).result(timeout=60)
        assert ["book"] == shop.calls


def test_a_child_that_has_returned_cannot_be_cancelled_alone(shop, family):
    @family
    async def _():
        run = await shop.start(in_turn(shop.parts(1), lambda saga: saga.wait("paid")))
        child = await until(lambda: next((each for each in unfinished(shop) if each.is_prepared), None), "the child has returned")
        gid = (await run.status()).gid
        for intervention in Intervention.CANCEL, Intervention.RESOLVE, Intervention.FORCE:
            with pytest.raises(Closed, match=f"cancel run {gid} instead"):
                await shop.log.intervene(child.gid, intervention, "by hand")
        await shop.log.intervene(gid, Intervention.CANCEL)
        await reached(shop.part.get(f"{gid}.1.1"), "ended")


MISTAKES = {
    "cannot commit before its parent": lambda shop, saga: saga.commit(),
    "needs a cancel handler in a child": lambda shop, saga: shop.ship(),
    "cannot restart": lambda shop, saga: shop.part.restart(saga, 1),
}


@pytest.mark.parametrize("reason", MISTAKES)
def test_a_child_that_would_escape_a_rollback_is_stuck_before_any_effect(shop, family, reason):
    @family
    async def _():
        shop.child = lambda saga, item: MISTAKES[reason](shop, saga)
        run = await shop.start(shop.parts(1))
        await until(lambda: any(reason in each.reason for each in unfinished(shop)), "the child is stuck")
        await run.cancel()
        await reached(run, "ended")
        assert ([], []) == (shop.calls, unfinished(shop))


def test_a_replay_with_other_children_is_stuck(shop, family):
    @family
    async def _():
        run = await shop.start(lambda saga: shop.parts(len(shop.notes))(saga))
        assert "now calls other children" in (await reached(run, "stuck")).reason
        await shop.retry(shop.parts(1))
        assert ([1], ["book"]) == (await run.result(timeout=10), shop.calls)


@pytest.mark.parametrize(
    ("children", "reason"),
    [
        (lambda shop: map(shop.part.child, range(10**9)), "at most 1000 children"),
        (lambda shop: [shop.part.child("x" * 60_000)] * 9, "arguments of the children must be at most"),
        (lambda shop: [(call := shop.book(), call.close())[0]], "only sagas can be children"),
        (lambda shop: [shop.part.child(1)][:0], "<SagaCall shop/part> was made but never ran"),
    ],
)
def test_children_beyond_a_limit_are_refused_before_any_starts(shop, family, children, reason):
    @family
    async def _():
        assert reason in (await reached(await shop.start(lambda saga: saga.gather(children(shop))), "stuck")).reason
        assert 1 == len(unfinished(shop))


def test_an_endless_recursion_is_stuck(shop, family, monkeypatch):
    monkeypatch.setattr(transitions, "DEPTH_MAX", 3)

    @family
    async def _():
        shop.child = lambda saga, item: saga.call(shop.part.child(item))
        await shop.start(shop.parts(1))
        await until(lambda: any("nested at most 3 deep" in each.reason for each in unfinished(shop)), "a child is stuck")
        assert 4 == len(unfinished(shop))


def test_a_child_is_signalled_by_the_id_that_it_has_passed_on(shop, family):
    @family
    async def _():
        ids = asyncio.Queue()
        shop.step, shop.child = ids.put, lambda saga, item: in_turn(lambda _: shop.book(saga.id), lambda _: saga.wait("paid"))(saga)
        run = await shop.start(shop.parts(1))
        child = shop.part.get(await ids.get())
        await child.signal("paid", 5)
        assert ([5], (await run.status()).gid) == (await run.result(timeout=10), (await child.status()).parent)


def test_results_that_do_not_fit_roll_the_children_back(shop, family):
    @family
    async def _():
        shop.child = lambda saga, item: in_turn(lambda _: shop.book(item), lambda _: asyncio.sleep(0, "x" * 60_000))(saga)
        with pytest.raises(RolledBack, match="results of the children must be at most"):
            await (await shop.start(shop.parts(*range(9)))).result(timeout=10)
        assert 9 == sum(each.startswith("cancel") for each in shop.calls)


def test_a_parent_waits_while_its_children_would_exceed_the_limit_on_runs(shop, family, monkeypatch):
    monkeypatch.setattr(decisions, "RUNS_MAX", 3)

    @family
    async def _():
        shop.child = lambda saga, item: saga.sleep(item)
        await shop.part.start("other", 5)
        run = await shop.start(shop.parts(1, 1))
        assert "limit on unfinished runs" in (await reached(run, "waiting")).reason
        assert [None, None] == await run.result(timeout=60)


def test_a_child_that_an_operator_has_ended_makes_its_parent_mixed(shop, family):
    @family
    async def _():
        shop.child, shop.handle = refusing(shop, 1), lambda: fail(ConnectionError("down"))
        run = await shop.start(lambda saga: caught(shop.parts(1)(saga)))
        await until(lambda: "cancel 1" in shop.calls, "the compensation fails")
        await shop.log.intervene(next(each.gid for each in unfinished(shop) if each.parent), Intervention.FORCE, "by hand")
        with pytest.raises(Mixed, match="its child shop/part/"):
            await run.result(timeout=10)


def test_a_saga_of_another_service_is_called_by_name_once_it_has_been_deployed(shop, family):
    bank = Coordinator(shop.client, service="bank")

    @bank.saga("pay", version=3)
    async def pay(saga, cents):
        if cents > 10:
            raise PartSoldOut("too much", item=cents)
        return cents, {"set"}

    remote = RemoteSaga("bank", "pay")

    @family
    async def _():
        run = await shop.start(in_turn(lambda saga: saga.call(remote.child(cents=1))))
        assert "cannot call bank/pay" in (await reached(run, "waiting")).reason
        async with bank, bank.run_sagas():
            assert [1, ["set"]] == await run.result(timeout=20)
            assert ("Refused", None) == await (await shop.start(lambda saga: caught(saga.call(remote.child(cents=11))), "8")).result()
            wrong = await shop.start(lambda saga: saga.call(remote.child(euros=1)), "9")
            assert "the parameters of bank/pay/3 are: cents" in (await reached(wrong, "stuck")).reason
