"""How a program's writes share entries of the log."""

import asyncio
from collections.abc import Iterator
from typing import cast

import pytest
from msgpack import packb, unpackb

from quorate.cluster.client import Client
from quorate.errors import BadRequest, QuorateError, Unavailable
from quorate.protocols.shared.sessions import Status
from quorate.transactions.application.topics.topics import COMMAND_BYTES, COMMANDS_MAX, ConsumerLoop, TopicMessage, Topics
from quorate.transactions.model.encoding import ResultTag
from quorate.transactions.model.topics.operations import Join, Operation, Send
from tests.support.waiting import until


class Log:
    """A log that replies when the test lets it."""

    def __init__(self) -> None:
        self.commands: list[list[object]] = []
        self.sizes: list[int] = []
        self.answers = asyncio.Event()
        self.failures: list[QuorateError] = []
        """The errors that the next calls raise."""

    def group(self, name: str) -> Log:
        return self

    async def call(self, method: str, command: bytes, **more: object) -> bytes:
        operations = unpackb(command[0:])
        self.commands.append(operations)
        self.sizes.append(len(command))
        await self.answers.wait()
        if self.failures:
            raise self.failures.pop()
        answer: bytes = packb(
            [(ResultTag.OK, operation[1]) if operation[0] == Operation.JOIN else (ResultTag.OK,) for operation in operations]
        )
        return bytes((Status.DONE,)) + answer


def new_topics(log: Log) -> Topics:
    return Topics(cast(Client, log), "w1", lambda size: "0" * size)


async def test_concurrent_writes_share_an_entry_and_each_gets_its_own_result() -> None:
    log = Log()
    topics = new_topics(log)

    async def write(name: str) -> object:
        return (await topics.write(Join(name, "g"))).sequence

    async def gathered(names: Iterator[str]) -> list[object]:
        return await asyncio.gather(*map(write, names))

    first = []
    for number in range(COMMANDS_MAX):
        first.append(asyncio.create_task(write(f"first{number}")))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    others = asyncio.create_task(gathered(f"t{number}" for number in range(100)))
    await asyncio.sleep(0)
    log.answers.set()

    assert [f"t{number}" for number in range(100)] == await others
    assert COMMANDS_MAX + 1 == len(log.commands)


async def test_a_write_issued_right_after_the_last_reply_is_still_sent() -> None:
    log = Log()
    topics = new_topics(log)

    async def write(times: int) -> None:
        for _ in range(times):
            await topics.write(Join("t", "g"))

    tasks = []
    for number in range(COMMANDS_MAX):
        tasks.append(asyncio.create_task(write(1 if number else 2)))
        await asyncio.sleep(0)
        await asyncio.sleep(0)
    log.answers.set()

    async with asyncio.timeout(10):
        await asyncio.gather(*tasks)


async def test_large_operations_go_into_entries_of_their_own() -> None:
    log = Log()
    topics = new_topics(log)
    log.answers.set()
    body = b"x" * (COMMAND_BYTES // 2)

    await asyncio.gather(*(topics.write(Send([("t", f"{number}", "", body)])) for number in range(3)))

    assert 3 == len(log.commands)
    assert max(log.sizes) <= COMMAND_BYTES


async def test_an_acknowledgement_from_before_a_replay_is_ignored() -> None:
    log = Log()
    topics = new_topics(log)
    log.answers.set()
    consuming = ConsumerLoop(topics, "t", "g", 1, 60)
    row = [7, 0, "id", "", packb("body")]

    before = consuming.start_lease(TopicMessage(consuming, row, 0))
    consuming.switch_generation(1)
    again = consuming.start_lease(TopicMessage(consuming, row, 0))
    await before.ack()
    assert [7] == list(consuming.unsettled)
    await again.nack(reason="no file \udc80")
    await topics.close()

    assert [[[Operation.FAIL, "t", "g", 1, [[7, 0, -1, "no file \\udc80"]]]]] == log.commands
    assert {} == consuming.unsettled


async def test_the_outcome_of_a_transaction_that_was_forgotten_is_not_decided_again() -> None:
    class Forgetful(Log):
        async def query(self, query: bytes, **more: object) -> bytes:
            answer: bytes = packb((ResultTag.FORGOTTEN,))
            return answer

    log = Forgetful()

    assert await new_topics(log).settle_transaction("0" * 32) is None
    assert [] == log.commands


async def test_an_invalid_delay_leaves_the_message_unanswered() -> None:
    consuming = ConsumerLoop(new_topics(Log()), "t", "g", 1, 60)
    message = consuming.start_lease(TopicMessage(consuming, [7, 0, "id", "", packb("body")], 0))

    with pytest.raises(BadRequest, match="at most"):
        await message.nack(delay=float("inf"))

    assert [7] == list(consuming.unsettled)
    consuming.forget(message)


async def test_an_acknowledgement_is_retried_until_the_cluster_has_it() -> None:
    log = Log()
    topics = new_topics(log)
    log.failures.append(Unavailable("no leader"))
    log.answers.set()

    topics.settle(ConsumerLoop(topics, "t", "g", 1, 60), 7)
    await until(lambda: len(log.commands) == 2, "the retry in the background")
    await topics.close()

    assert [[[Operation.DONE, "t", "g", 0, [7]]]] * 2 == log.commands
