"""The rules of scopes.md that generated programs do not reach: options, arguments, warnings, shared keys and irreversible steps."""

import asyncio
from contextlib import suppress
from contextvars import Context
from functools import wraps

import pytest

from quorate.errors import BadRequest, Unavailable, Uncertain
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions import Closed, Coordinator, Outcome, Refused, RolledBack, TransactionMiddleware, arguments
from quorate.transactions.client.current import current
from quorate.transactions.client.joining import invite, record_vote


class Shop:
    """A service whose step `attempt` runs any body, and whose other steps only record their calls."""

    def __init__(self, client) -> None:
        self.client, self.calls = client, []
        self.coordinator = Coordinator(client, service="shop")
        self.begin, self.keys = self.coordinator.begin, self.coordinator.keys()

        async def attempt():
            await self.body()

        async def undo():
            self.calls.append("undo")

        async def email():
            self.calls.append("email")

        self.attempt, self.email = self.coordinator.action(attempt), self.coordinator.action(email)
        self.attempt.cancel(undo)

    async def refused_after(self, work) -> None:
        async def body():
            await work()
            raise Refused("sold out")

        self.body = body
        with pytest.raises(Refused, match="sold out"):
            await self.attempt()

    async def call(self, tx, work) -> None:
        async def serve(header):
            async with self.coordinator.join(header) as joined:
                await work()
                return await joined.vote()

        record_vote(tx, await asyncio.create_task(serve(await invite(tx)), context=Context()), "the warehouse", 200)


@pytest.fixture
def shop(monkeypatch):
    monkeypatch.setattr(arguments, "_warned", set())
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("application")
        shop = Shop(client)
        shop.run = lambda work: cluster.run(process.spawn(work))
        yield shop


def simulated(test):
    def run(**fixtures):
        fixtures["shop"].run(test(**fixtures))

    return wraps(test)(run)


def has_warned(text: str) -> bool:
    return any(text in warning for warning in arguments._warned)


@pytest.mark.parametrize("options, outcome", [({}, Outcome.COMMITTED), ({"timeout": 30.0}, Outcome.ROLLED_BACK)])
@simulated
async def test_a_nested_block_has_a_timeout_only_if_it_names_one(shop, options, outcome):
    with suppress(RolledBack):
        async with shop.coordinator, shop.begin(timeout=40) as tx, shop.begin(**options):
            await asyncio.sleep(31)

    assert outcome is tx.outcome


@pytest.mark.parametrize("options", [{}, {"phases": 2}, {"label": "order 7"}, {"on_event": print}])
@simulated
async def test_a_nested_block_warns_of_each_option_that_cannot_apply(shop, options):
    async with shop.coordinator, shop.begin(phases=3), shop.begin(**options):
        assert bool(options) == has_warned("".join(options))


@pytest.mark.parametrize("misfit", ["step", "confirm", "cancel"])
@simulated
async def test_a_call_that_cannot_bind_is_refused_before_it_is_registered(shop, misfit):
    async def fitting(seat, meal="none"):
        shop.calls.append(seat)

    async def other(seat, meal): ...

    functions = dict.fromkeys(("step", "confirm", "cancel"), fitting) | {misfit: other}
    book = shop.coordinator.action(functions["step"])
    book.confirm(functions["confirm"])
    book.cancel(functions["cancel"])

    with pytest.raises(RolledBack):
        async with shop.coordinator, shop.begin() as tx:
            with pytest.raises(BadRequest, match="meal"):
                await book("12A")

    assert (Outcome.ROLLED_BACK, {}, []) == (tx.outcome, tx.branches, shop.calls)


@simulated
async def test_a_decorator_may_supply_arguments(shop):
    async def book(airline, seat):
        return airline, seat

    @shop.coordinator.action
    @wraps(book)
    async def decorated(*args):
        return await book("airline", *args)

    async with shop.coordinator, shop.begin():
        assert ("airline", "12A") == await decorated("12A")


@simulated
async def test_a_step_without_a_compensation_does_not_run_in_a_transaction_that_has_failed(shop):
    with pytest.raises(RolledBack, match="no such customer"):
        async with shop.coordinator, shop.begin() as tx:
            tx.fail(LookupError("no such customer"))
            await shop.email()

    assert (Outcome.ROLLED_BACK, []) == (tx.outcome, shop.calls)


KEY_WRITES = {
    "put": lambda keys: keys.put("stock", "dropped"),
    "delete": lambda keys: keys.delete("stock"),
    "delete_range": lambda keys: keys.delete_range(prefix="s"),
    "compare_and_swap": lambda keys: keys.compare_and_swap("stock", expected="kept", value="dropped"),
}


@pytest.mark.parametrize("write", KEY_WRITES)
@simulated
async def test_dropping_a_key_write_restores_the_earlier_one(shop, write):
    async with shop.coordinator, shop.begin():
        await shop.keys.put("stock", "kept")
        await shop.refused_after(lambda: KEY_WRITES[write](shop.keys))
        assert "kept" == (await shop.keys.get("stock")).text

    assert "kept" == (await shop.client.get("stock")).text


@simulated
async def test_a_key_write_that_another_task_has_built_on_cannot_be_dropped(shop):
    async def write(pause_s):
        await asyncio.sleep(pause_s)
        await shop.keys.put("stock", "9")
        await asyncio.sleep(1)

    with pytest.raises(RolledBack, match="another task has written the key"):
        async with shop.coordinator, shop.begin():
            await asyncio.gather(shop.refused_after(lambda: write(0)), write(0.5))


@pytest.mark.parametrize("writes", [False, True])
@simulated
async def test_a_call_to_a_service_matters_to_later_calls_and_to_its_attempt_only_if_it_wrote(shop, writes):
    with suppress(RolledBack):
        async with shop.coordinator, shop.begin() as tx:
            await shop.refused_after(lambda: shop.call(tx, lambda: shop.keys.put("a", "1") if writes else shop.keys.get("a")))
            await shop.call(tx, lambda: shop.keys.get("b"))

    assert (not writes, writes) == (tx.outcome is Outcome.COMMITTED, has_warned("earlier request"))


@simulated
async def test_the_holder_of_a_discarded_generator_can_begin_another_transaction(shop):
    async def rows():
        async with shop.begin():
            yield

    async with shop.coordinator:
        await anext(generator := rows())
        await asyncio.ensure_future(generator.aclose())
        async with shop.begin() as tx:
            await shop.email()

    assert Outcome.COMMITTED is tx.outcome


@simulated
async def test_a_request_does_not_inherit_the_rolled_back_transaction_of_an_earlier_one(shop):
    async def application(*_):
        async with shop.begin():
            await shop.email()

    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin():
                served = TransactionMiddleware(application, shop.coordinator)({"type": "http"}, None, None)
                both = asyncio.gather(served, application(), return_exceptions=True)
                raise LookupError

        assert [type(None), Closed] == list(map(type, await both))


@simulated
async def test_a_task_that_keeps_beginning_transactions_cannot_keep_the_coordinator_open(shop):
    outcomes = []

    async def work():
        while True:
            async with shop.begin() as tx:
                await asyncio.sleep(1)
                await shop.email()
            outcomes.append(tx.outcome)

    async with shop.coordinator:
        working = asyncio.create_task(work())
        await asyncio.sleep(0.5)

    assert (Unavailable, {Outcome.COMMITTED}) == (type(working.exception()), set(outcomes))


@simulated
async def test_a_transaction_that_the_log_has_refused_is_not_in_doubt(shop):
    async with shop.coordinator, shop.begin(timeout=1e9) as tx:
        with pytest.raises(BadRequest, match="30 days"):
            await invite(tx)

    assert Outcome.COMMITTED is tx.outcome


@simulated
async def test_a_timeout_that_is_nearly_used_up_is_not_an_invalid_argument(shop):
    with pytest.raises(RolledBack, match="timed out"):
        async with shop.coordinator, shop.begin(timeout=1) as tx:
            await asyncio.sleep(0.9901)
            with suppress(Unavailable, Uncertain):
                await invite(tx)
            await asyncio.sleep(1)


@simulated
async def test_the_server_never_sees_the_transaction_of_a_request(shop):
    seen = []

    async def server(*_):
        seen.append(current.get())

    async def application(scope, receive, send):
        async with shop.begin():
            await receive()
            await send({"type": "http.response.start", "status": 503})

    async with shop.coordinator:
        await TransactionMiddleware(application, shop.coordinator)({"type": "http"}, server, server)

    assert [None, None] == seen


@pytest.mark.parametrize("is_awaited", [False, True])
@simulated
async def test_work_after_a_vote_follows_the_decision_unless_the_response_waits_for_it(shop, is_awaited):
    async def serve(header):
        async with shop.coordinator.join(header) as joined:
            await joined.vote()
            sending = asyncio.create_task(shop.coordinator.send("orders", 7))
            await (sending if is_awaited else asyncio.sleep(0.01))
        return sending

    async with shop.coordinator:
        with suppress(LookupError):
            async with shop.begin() as tx:
                sending = await asyncio.create_task(serve(await invite(tx)), context=Context())
                await asyncio.sleep(2)
                raise LookupError
        await asyncio.wait([sending])

    assert (not is_awaited, is_awaited) == (isinstance(sending.exception(), Closed), has_warned("after a joined request's vote"))
