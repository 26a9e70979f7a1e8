"""A handler can receive the result of its action, and a step is retried according to its own policy."""

from contextlib import suppress
from pathlib import Path
from uuid import UUID

import pytest

from quorate import BadRequest, Client, TooLarge, Unavailable
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.application.actions.retries import RetryPolicy
from tests.support.transactions.services import Stop, cluster, new_stock, only_connected, rolled_back, until_ended

__all__ = ["cluster"]

BOOKING = UUID(int=7)


async def test_a_compensation_in_another_process_receives_the_result(cluster: Client) -> None:
    received: list[object] = []

    def declare(*, fails: bool):
        coordinator = Coordinator(cluster, service="shop")

        @coordinator.action
        async def book(seat: str) -> UUID:
            return BOOKING

        @book.cancel
        async def cancel_booking(seat: str, *, result: UUID | None) -> None:
            received.append((fails, seat, result))
            if fails:
                raise Unavailable("the airline is down")

        return coordinator, book

    caller, book = declare(fails=True)
    async with caller:
        gid = await rolled_back(caller, lambda: book("12A"))
    async with only_connected(cluster, declare(fails=False)[0]):
        await until_ended(cluster, gid)

    assert {(True, "12A", BOOKING), (False, "12A", BOOKING)} == set(received)


@pytest.mark.full
async def test_a_confirm_handler_of_a_tcc_action_receives_the_result(cluster: Client, tmp_path: Path) -> None:
    received: list[object] = []
    coordinator = Coordinator(cluster, service="shop")
    shop = coordinator.database("shop", await new_stock(None, tmp_path, "shop"), mode="local")

    @shop.action
    async def reserve(session, n: int) -> tuple[int, str]:
        return n, "shelf 4"

    @reserve.confirm
    async def ship(session, n: int, result: tuple[int, str]) -> None:
        received.append(result)

    reserve.cancel(ship)
    async with coordinator, coordinator.begin():
        await reserve(3)

    assert [(3, "shelf 4")] == received


@pytest.mark.full
async def test_a_parameter_named_result_that_an_argument_fills_keeps_its_meaning(cluster: Client) -> None:
    received: list[object] = []
    coordinator = Coordinator(cluster, service="shop")

    @coordinator.action
    async def record(score: int) -> object:
        return object()  # No handler asks for this value, so it need not be storable.

    record.cancel(lambda result: received.append(result))
    async with coordinator:
        await rolled_back(coordinator, lambda: record(3))

    assert [3] == received


@pytest.mark.full
async def test_the_result_may_precede_parameters_that_are_passed_by_keyword(cluster: Client) -> None:
    received: list[object] = []
    coordinator = Coordinator(cluster, service="shop")

    @coordinator.action
    async def book(seat: str, *, meal: str, **extras: object) -> object:
        return object() if "result" in extras else BOOKING

    book.cancel(lambda seat, result=None, *, meal: received.append(result))
    async with coordinator:
        await rolled_back(coordinator, lambda: book("12A", meal="fish"))
        await rolled_back(coordinator, lambda: book("12A", meal="fish", result="an argument"))

    assert [BOOKING, "an argument"] == received


def test_a_result_parameter_that_would_not_receive_the_result_is_refused_where_it_is_declared() -> None:
    coordinator = Coordinator(service="shop")

    @coordinator.action
    async def book(seat: str, count: int = 2) -> None: ...

    @coordinator.action
    async def book_all(*seats: str) -> None: ...

    with pytest.raises(BadRequest, match="the cancel handler of book would receive the argument `count` as `result`"):
        book.cancel(lambda seat, result=None, count=2: None)
    with pytest.raises(BadRequest, match=r"the cancel handler of book_all would receive one of the action's \*args"):
        book_all.cancel(lambda seat, result=None: None)


@pytest.mark.parametrize(
    ("size", "error"),
    [(0, BadRequest), *(pytest.param(*each, marks=pytest.mark.full) for each in [(2**17, BadRequest), (2**25, TooLarge)])],
)
async def test_a_result_that_cannot_be_stored_fails_the_transaction_and_the_step_is_compensated(cluster: Client, size: int, error) -> None:
    received: list[object] = []
    coordinator = Coordinator(cluster, service="shop")

    @coordinator.action
    async def book() -> object:
        return bytes(size) or object()

    book.cancel(lambda *, result: received.append(result))
    async with coordinator:
        with pytest.raises(error, match=r"^the result of book could not be stored"):
            async with coordinator.begin() as tx:
                await book()

    assert (Outcome.ROLLED_BACK, [bytes(size) or None]) == (tx.outcome, received)  # The process keeps a copy of an encodable result.


@pytest.mark.parametrize(
    ("options", "call_count"),
    [
        pytest.param({}, 5, marks=pytest.mark.full),
        pytest.param({"attempts": 1}, 1, marks=pytest.mark.full),
        ({"attempts": 7}, 7),
        ({"retry_on": (OSError, KeyError)}, 1),
    ],
)
async def test_a_step_is_called_as_often_as_its_policy_allows_and_is_then_compensated(cluster: Client, options, call_count: int) -> None:
    calls: list[str] = []
    coordinator = Coordinator(cluster, service="shop")

    @coordinator.action(backoff=0, **options)
    async def book() -> None:
        calls.append("book")
        raise Stop

    book.cancel(lambda: calls.append("cancel"))
    async with coordinator:
        await rolled_back(coordinator, book)

    assert ["book"] * call_count + ["cancel"] == calls


def test_the_backoff_doubles_up_to_its_maximum() -> None:
    assert [1, 2, 3, 3] == [RetryPolicy(backoff=1, backoff_max=3).delay_s(attempt_count) for attempt_count in range(1, 5)]


@pytest.mark.parametrize("options", [{"attempts": 0}, {"backoff": -1}, {"backoff_max": "2"}, {"retry_on": [OSError]}], ids=str)
@pytest.mark.parametrize("kind", [Coordinator, sync.Coordinator], ids=["asyncio", "sync"])
def test_an_invalid_policy_is_refused_where_it_is_declared(kind: type, options: dict[str, object]) -> None:
    with pytest.raises(BadRequest, match=f"{next(iter(options))} must be"):
        kind("127.0.0.1:1").action(**options)(print)


@pytest.mark.full
def test_the_synchronous_api_has_policies_results_keys_and_retired_steps(tmp_path: Path) -> None:
    calls: list[object] = []
    coordinator = sync.Coordinator(data=tmp_path, service="travel")

    @coordinator.action(attempts=2, backoff=0)
    def book() -> UUID:
        calls.append("book")
        if len(calls) == 1:
            raise ConnectionError
        return BOOKING

    book.confirm(lambda *, result: calls.append(result))
    book.renamed_from("reserve")
    retired = coordinator.action(print)
    retired.retire()
    with coordinator:
        for _ in range(2):
            with suppress(sync.DuplicateTransaction), coordinator.begin(idempotency_key="trip", label="order 7"):
                book()
        with pytest.raises(BadRequest, match="retired"), coordinator.begin():
            retired()

    assert ["book", "book", BOOKING] == calls
