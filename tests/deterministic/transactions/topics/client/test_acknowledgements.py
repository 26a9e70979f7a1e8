"""Acknowledgements inside transactions. Real nodes in virtual time."""

import asyncio
from contextlib import AsyncExitStack, aclosing, nullcontext, suppress

import pytest

from quorate import BadRequest
from quorate.cluster.client import Client
from quorate.transactions import Coordinator, Outcome, RolledBack, WriteOutsideAction, detached
from tests.support.transactions.simulated_consumer import simulate


@pytest.mark.full(keep=1)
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
                        transaction._life.fail(KeyError())
            return (await anext(messages)).body

    assert next_body == simulate(work)


@pytest.mark.parametrize(("is_received_earlier", "attempt"), [(True, 2), (False, 1)])
def test_a_task_that_outlives_a_rollback_acknowledges_only_later_messages(is_received_earlier: bool, attempt: int) -> None:
    async def work(coordinator: Coordinator, _: Client) -> int:
        async with coordinator, aclosing(coordinator.messages("t", group="g", lease=2)) as messages:
            for body in "first", "second":
                await coordinator.send("t", body, key="k")
            handed_over = asyncio.Queue()

            async def acknowledge() -> None:
                await (await handed_over.get()).ack()

            message = await anext(messages) if is_received_earlier else None
            with suppress(KeyError):
                async with coordinator.begin():
                    task = asyncio.create_task(acknowledge())
                    raise KeyError
            handed_over.put_nowait(message or await anext(messages))
            await task
            return (await anext(messages)).attempt

    assert attempt == simulate(work)


def test_a_message_is_acknowledged_if_its_task_is_cancelled_during_a_commit_that_succeeds() -> None:
    async def work(coordinator: Coordinator, _: Client) -> str:
        async with coordinator, aclosing(coordinator.messages("t", group="g", lease=2)) as messages:
            for body in "first", "second":
                await coordinator.send("t", body, key="k")
            message = await anext(messages)
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as limit, coordinator.begin() as transaction:
                    await transaction.send("results", message.body)
                    await message.ack()
                    limit.reschedule(0)
            assert Outcome.COMMITTED is transaction.outcome
            return (await anext(messages)).body

    assert "second" == simulate(work)


@pytest.mark.parametrize("place", ["an older transaction", "a joined request", "detached"])
def test_an_acknowledgement_that_a_rollback_would_not_undo_is_refused(place: str) -> None:
    async def work(coordinator: Coordinator, _: Client) -> str:
        async with coordinator, aclosing(coordinator.messages("t", group="g", lease=2)) as messages:
            for body in "first", "second":
                await coordinator.send("t", body, key="k")
            with pytest.raises(KeyError if place == "detached" else WriteOutsideAction):
                async with coordinator.begin() as transaction, AsyncExitStack() as stack:
                    message = await anext(messages)
                    if place == "a joined request":
                        await stack.enter_async_context(coordinator.join(await transaction.invite()))
                    elif place == "detached":
                        stack.enter_context(detached())
                    await message.ack()
                    raise KeyError
            return (await anext(messages)).body

    assert ("second" if place == "detached" else "first") == simulate(work)


@pytest.mark.parametrize("id", [0, None, False, b""])
def test_a_false_id_is_refused_instead_of_turning_deduplication_off(id: object) -> None:
    async def work(coordinator: Coordinator, _: Client) -> None:
        async with coordinator:
            for block in nullcontext(), coordinator.begin():
                with pytest.raises(BadRequest, match="id must be"):
                    async with block:
                        await coordinator.send("t", 1, id=id)

    simulate(work)
