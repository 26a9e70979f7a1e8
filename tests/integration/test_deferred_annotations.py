"""Every API that inspects an application's function accepts annotations that cannot be evaluated when the function is declared."""

from typing import TYPE_CHECKING

import pytest

import quorate
from quorate import sync
from quorate.sync import transactions as sync_transactions
from quorate.transactions import Coordinator

if TYPE_CHECKING:
    from decimal import Decimal

NOWHERE = "127.0.0.1:1"


def plain(first: Decimal, second: Decimal) -> Decimal:
    return first + second


async def awaited(first: Decimal, second: Decimal) -> Decimal:
    return first + second


@pytest.mark.parametrize("kind", ["Lock", "Semaphore"])
async def test_a_name_template_is_filled_from_the_arguments(kind):
    options = {"permits": 1} if kind == "Semaphore" else {}

    assert 3 == await getattr(quorate, kind)("{first}", on=quorate.InMemoryBackend(), **options)(awaited)(1, 2)


def test_a_synchronous_name_template_is_filled_from_the_arguments():
    assert 3 == sync.Lock("{first}", on=sync.InMemoryBackend())(plain)(1, 2)


@pytest.mark.parametrize(("kind", "function"), [(Coordinator, awaited), (Coordinator, plain), (sync_transactions.Coordinator, plain)])
def test_the_parameters_of_a_compensation_are_checked(kind, function):
    def misplaced_result(result: Decimal, first: Decimal) -> None:
        pass

    action = kind(NOWHERE, service="shop").action(function)
    with pytest.raises(quorate.BadRequest, match="as `result`"):
        action.cancel(misplaced_result)
    action.cancel(function)


def test_a_durable_saga_can_be_declared():
    assert "order" == Coordinator(NOWHERE, service="shop").saga("order", version=1)(awaited).name
