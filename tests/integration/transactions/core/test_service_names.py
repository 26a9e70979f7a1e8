"""A service that owns work has a name, and it can take over the work that an unnamed service has left behind."""

import shutil
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from quorate import BadRequest, embedded, transactions
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.model.administration import Administration
from tests.support.transactions.services import reason_of, until_ended

UNNAMED_DATA = Path(__file__).with_name("unnamed_service") / "data"
REFUSAL = r'needs a named service; use Coordinator\(service="..."\)'


def work(*arguments) -> None: ...


async def async_work(*arguments) -> None: ...


DECLARATIONS = {
    "saga step": lambda coordinator, shop, function: coordinator.action(function),
    "TCC action": lambda coordinator, shop, function: shop.action(function),
    "publisher": lambda coordinator, shop, function: shop.outbox(function),
    "durable saga": lambda coordinator, shop, function: coordinator.saga("order", version=1)(function),
}
OPERATIONS = {
    "idempotency key": lambda coordinator: coordinator.begin(idempotency_key="7"),
    "consumer group": lambda coordinator: coordinator.messages("events", group="billing"),
}


@pytest.mark.parametrize(("api", "function"), [(transactions, async_work), (sync, work)], ids=["asyncio", "sync"])
@pytest.mark.parametrize("declaration", DECLARATIONS)
def test_only_a_named_service_can_declare_work(api, function, declaration: str, tmp_path: Path) -> None:
    def declare(**options: str) -> None:
        coordinator = api.Coordinator(**options)
        DECLARATIONS[declaration](coordinator, coordinator.database("shop", f"sqlite:///{tmp_path}/shop.db", mode="local"), function)

    declare(service="shop")
    with pytest.raises(BadRequest, match=REFUSAL):
        declare()


async def test_an_unnamed_service_has_transactions_but_no_idempotency_keys_or_consumer_groups(tmp_path: Path) -> None:
    async with embedded(tmp_path) as client, Coordinator(client) as coordinator:
        async with coordinator.begin() as tx:
            await coordinator.send("events", 1)
        assert Outcome.COMMITTED == tx.outcome
        for operation in OPERATIONS.values():
            with pytest.raises(BadRequest, match=REFUSAL):
                operation(coordinator)
        with pytest.raises(BadRequest, match='add "service" to the request'):
            await Administration(client).begin_without_caller(lasts=60, idempotency_key="7")


@pytest.mark.full
def test_the_synchronous_api_refuses_them_too(tmp_path: Path) -> None:
    with sync.Coordinator(data=tmp_path) as coordinator:
        for operation in OPERATIONS.values():
            with pytest.raises(BadRequest, match=REFUSAL):
                next(operation(coordinator))


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("previous_name", [None, "charge@srv/shop-41/steps", "charge@srv/shop-41/steps#5e1f03c2"])
async def test_a_named_service_takes_over_the_step_of_an_unnamed_one(tmp_path: Path, previous_name: str | None) -> None:
    shutil.copytree(UNNAMED_DATA, tmp_path / "data")
    refunds = []
    async with AsyncExitStack() as running:
        client = await running.enter_async_context(embedded(tmp_path / "data"))
        coordinator, log = Coordinator(client, service="shop"), Administration(client)
        [gid] = [each.gid async for each in log.unfinished()]

        @coordinator.action
        async def charge(order: int) -> None: ...

        charge.cancel(lambda order: refunds.append(order))
        if previous_name:
            charge.renamed_from(previous_name)
        await running.enter_async_context(coordinator)
        if not previous_name:
            assert "`quorate transactions reassign --from srv/shop-41/steps --to shop`" in await reason_of(client, gid)
            assert (1, 1, 0) == await log.reassign("srv/shop-41/steps", "shop", timeout=60)

        assert (Outcome.ROLLED_BACK, [7]) == (await until_ended(client, gid), refunds)
