"""Acknowledgements inside transactions. Real nodes in virtual time."""

from contextlib import aclosing, suppress

import pytest

from quorate.cluster.client import Client
from quorate.transactions import Coordinator, RolledBack, arguments
from tests.support.transactions.simulated_consumer import simulate


@pytest.mark.parametrize(("ending", "next_body"), [("commit", "second"), ("exception", "first"), ("failure at the commit", "first")])
def test_an_acknowledgement_in_a_transaction_takes_effect_only_if_it_commits(ending: str, next_body: str) -> None:
    async def work(coordinator: Coordinator, _: Client) -> str:
        async with coordinator, aclosing(coordinator.messages("t", group="g", lease=2)) as messages:
            for body in "first", "second":
                await coordinator.send("t", body, key="k")
            message = await anext(messages)
            with suppress(KeyError, RolledBack):
                async with coordinator.begin() as transaction:
                    async with coordinator.begin():
                        await message.ack()
                    await transaction.send("results", message.body)
                    if ending == "exception":
                        raise KeyError
                    if ending == "failure at the commit":
                        transaction.fail(KeyError())
            return (await anext(messages)).body

    assert next_body == simulate(work)


def test_a_transaction_that_receives_messages_acknowledges_them_at_once_with_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(arguments, "_warned", warned := set())

    async def work(coordinator: Coordinator, _: Client) -> str:
        async with coordinator, aclosing(coordinator.messages("t", group="g")) as messages:
            for body in "first", "second":
                await coordinator.send("t", body, key="k")
            async with coordinator.begin():
                await (await anext(messages)).ack()
                return (await anext(messages)).body

    assert "second" == simulate(work)
    assert any("a rollback will not undo this ack()" in text for text in warned)
