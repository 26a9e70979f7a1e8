"""A program that sends and consumes messages.

Operations that are written at the same time share an entry of the log. Each may be repeated, so all are until their time is over.
"""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import aclosing, suppress
from itertools import count
from typing import Any, cast

from msgpack import Packer, packb, unpackb

from quorate.cluster.client import Client, Subscription
from quorate.cluster.client.scheduling import wait_until_ended
from quorate.cluster.wire.request_limits import UNENCODABLE, check_size, exceeds, unencodable
from quorate.errors import BadRequest, Forbidden, Overloaded, QuorateError, Unavailable, Uncertain
from quorate.logs import application_logger
from quorate.protocols.shared.sessions import Status
from quorate.transactions.encoding import Forgotten, R, Request
from quorate.transactions.records import State, pack
from quorate.transactions.resources import TOPICS
from quorate.transactions.tasks import TaskOwner
from quorate.transactions.topics.operations import ADDING, Acknowledge, Decide, Decision, Fail, GetOutcome, Join
from quorate.transactions.topics.records import BODY_BYTES_MAX, FAILURES_MAX, GONE, Failure, NewMessage

CALL_S = 5.0
PAUSE_S = 0.2
"""Before a subscription is begun anew."""
ALIVE_S = 1.0
"""Between two signs of life: several fit into what the leader waits (driver.SILENT_MS)."""
COMMAND_BYTES = 1 << 20
"""Of operations that share an entry; one may be larger."""
COMMAND_OPERATIONS = 500
COMMANDS_MAX = 4
"""Entries under way at once. While they are, further operations gather for the next."""
WINDOW = 100
"""Messages that a program may have and not have answered. Most of them wait in its memory, so that the next one is at hand."""
ANSWERS_MAX = 10_000
"""Answers about messages that are not in the log yet; with more, a program waits."""
LEASE_S = 60.0
LEAVE_S = 1.0
"""For answers to be written when a loop is left, before its messages go to others."""
DELAY_S_MAX = 365 * 24 * 3600.0
_array_header = Packer().pack_array_header


class UndecodableBody(ValueError):
    """A stored body that cannot be turned back into Python values."""


def decode_body(body: bytes) -> object:
    try:
        return unpackb(body, strict_map_key=False)
    except Exception as error:  # msgpack documents no closed set of errors; a list as a key, for example, is a TypeError.
        raise UndecodableBody(f"{type(error).__name__}: {error}") from None


class TopicMessage:
    """One delivery. Answer it with `done`, or with `again`."""

    def __init__(self, consuming: "Consuming", row: list[Any], failure_count: int) -> None:
        self.sequence: int
        self.sequence, self._published_ms, self.id, self.key, body = row
        """`sequence` is its place in the topic; `id` stays the same when it comes again; those with the same `key` come one by one."""
        self.body: Any = decode_body(body)
        self.attempt = failure_count + 1
        """1 when it comes for the first time."""
        self._failure_count = failure_count
        self._consuming = consuming
        self._generation = consuming.generation

    def __repr__(self) -> str:
        return f"<Message {self.sequence} of {self._consuming.topic} attempt={self.attempt}>"

    @property
    def published(self) -> float:
        """Unix time in seconds, by the clock of the cluster."""
        return float(self._published_ms / 1000)

    async def done(self) -> None:
        """The group has consumed it. Written soon, together with others: a process that is killed right now gets it again."""
        await self._answer(self.sequence)

    async def again(self, *, delay: float | None = None, reason: str = "") -> None:
        """Deliver it later once more, to any consumer of the group: after `delay` seconds, or after a time that doubles with each failure.
        After 16 failures it is a dead letter."""
        if delay is not None and not delay <= DELAY_S_MAX:
            raise BadRequest(f"a message comes again after at most {DELAY_S_MAX:.0f} seconds, not {delay!r}")
        delay_ms = -1 if delay is None else max(0, int(delay * 1000))
        storable = reason[:500].encode(errors="backslashreplace").decode()  # names of files in errors may be no UTF-8
        await self._answer(Failure(self.sequence, self._failure_count, delay_ms, storable))

    async def _answer(self, what: int | Failure) -> None:
        if self._generation == self._consuming.generation:  # else the group was replayed, and the message comes once more
            await self._consuming.topics.answer(self._consuming, what)
        self._consuming.forget(self)  # not before: a caller that is cancelled while it waits has not answered


class Consuming:
    """One loop over the messages of a group."""

    def __init__(self, topics: "Topics", topic: str, group: str, number: int, lease: float) -> None:
        self.topics = topics
        self.topic = topic
        self.group = group
        self.number = number
        self.generation = 0
        self._lease = lease
        self.unanswered: dict[int, tuple[TopicMessage, asyncio.TimerHandle]] = {}
        """What the program has got, and when it is taken to have failed."""

    def hand_out(self, message: TopicMessage) -> TopicMessage:
        def expire() -> None:
            self.topics.spawn(message.again(reason=f"no answer within {self._lease:g} s"))

        if (earlier := self.unanswered.get(message.sequence)) is not None:  # this process was taken for dead meanwhile
            self.forget(earlier[0])
        self.unanswered[message.sequence] = message, asyncio.get_running_loop().call_later(self._lease, expire)
        return message

    def forget(self, message: TopicMessage) -> None:
        known, timer = self.unanswered.get(message.sequence, (None, None))
        if known is message and timer is not None:
            timer.cancel()
            del self.unanswered[message.sequence]

    async def set_aside(self, sequence: int, failure_count: int, reason: str) -> None:
        """Makes a message a dead letter at once, by reporting all its remaining failures together."""
        application_logger().warning("a message is set aside", topic=self.topic, group=self.group, number=sequence, reason=reason)
        for before in range(failure_count, max(FAILURES_MAX, failure_count + 1)):
            await self.topics.answer(self, Failure(sequence, before, -1, reason))

    def go_on_with(self, generation: int) -> None:
        """Answers about what came in another one do not count."""
        if generation != self.generation:
            for message, _ in list(self.unanswered.values()):
                self.forget(message)
            self.generation = generation

    async def leave(self) -> None:
        """What is not answered when the loop is left has failed: an error in its body would repeat for ever otherwise."""
        for message, _ in list(self.unanswered.values()):
            await message.again(reason="its consumer has left the loop")


class Topics(TaskOwner):
    """Belongs to one process, named `worker`."""

    def __init__(self, client: Client, worker: str, make_id: Callable[[int], str]) -> None:
        super().__init__()
        self._client = client.group(TOPICS)
        self.worker = worker
        self._make_id = make_id
        self._waiting: deque[tuple[bytes, asyncio.Future[list[Any]]]] = deque()
        self._writing_count = 0
        """Tasks that write; one ends as soon as nothing waits."""
        self._answers: dict[tuple[str, str, int, type], list[int | Failure]] = {}
        """The acknowledgements and failures that are not written yet, by topic, group, generation and type."""
        self._answer_count = 0
        self._answering: asyncio.Task[None] | None = None
        self._numbers = count(1)
        self._alive: asyncio.Task[None] | None = None
        self.is_closed = False

    # Writing

    async def write(self, operation: Request[R]) -> R:
        """Replicates an operation and returns its result. Raises BadRequest if the machine rejects it."""
        row = operation.row
        done: asyncio.Future[list[Any]] = asyncio.get_running_loop().create_future()
        # Checked here, because a refusal by the cluster would fail the other operations of the same batch.
        check_size(row[1:], "a request to topics")
        try:
            self._waiting.append((pack(row), done))
        except UNENCODABLE as error:
            raise unencodable(error) from None
        if self._writing_count < COMMANDS_MAX:
            self._writing_count += 1
            self.spawn(self._write())
        return operation.result(await done)

    async def _ask(self, query: Request[R]) -> R:
        return query.result(unpackb(await self._client.query(packb(query.row), timeout=CALL_S)))

    async def _write(self) -> None:
        try:
            while self._waiting:
                await self._write_some()
        finally:  # in the same step as the look at what waits: whatever comes later begins another task
            self._writing_count -= 1

    async def _write_some(self) -> None:
        packed: list[bytes] = []
        waiters: list[asyncio.Future[list[Any]]] = []
        size = 0
        while self._waiting and len(packed) < COMMAND_OPERATIONS:
            operation, done = self._waiting[0]
            if packed and size + len(operation) > COMMAND_BYTES:
                break
            self._waiting.popleft()
            if not done.done():
                packed.append(operation)
                waiters.append(done)
                size += len(operation)
        try:
            answers = await self._send_allowed(packed) if packed else []
        except BaseException as error:
            for done in waiters:
                if not done.done():
                    done.set_exception(error if isinstance(error, QuorateError) else Uncertain(f"it was interrupted: {error!r}"))
            if not isinstance(error, QuorateError):
                raise
        else:
            for done, answer in zip(waiters, answers, strict=True):
                if done.done():
                    continue
                if isinstance(answer, BaseException):
                    done.set_exception(answer)
                else:
                    done.set_result(answer)

    async def _send_allowed(self, operations: list[bytes]) -> list[Any]:
        """An answer or an error for each: one that is forbidden, or refused for lack of space, says nothing about the others."""
        try:
            return await self._send(operations)
        except Overloaded as error:
            is_adding = [unpackb(operation)[0] in ADDING for operation in operations]
            if len(set(is_adding)) == 1:
                raise
            others = iter(await self._send_allowed([operation for operation, adds in zip(operations, is_adding) if not adds]))
            return [error if adds else next(others) for adds in is_adding]
        except Forbidden:
            if len(operations) == 1:
                raise
        alone = await asyncio.gather(*(self._send([operation]) for operation in operations), return_exceptions=True)
        return [each if isinstance(each, BaseException) else each[0] for each in alone]

    async def _send(self, operations: list[bytes]) -> list[Any]:
        command = _array_header(len(operations)) + b"".join(operations)
        reply = await self._client.call("topics_write", command, timeout=CALL_S, repeatable=True)
        if type(reply) is not bytes or reply[:1] != bytes((Status.DONE,)):
            raise BadRequest(f"not an answer of topics: {reply!r:.100}")
        answers: list[Any] = unpackb(reply[1:])
        return answers

    def row(self, topic: str, body: object, key: str, id: str) -> NewMessage:
        """Encodes a message for an operation. Raises BadRequest if its body is too large or cannot be encoded."""
        if exceeds(body, BODY_BYTES_MAX):
            raise BadRequest(f"a message is too large: at most {BODY_BYTES_MAX} bytes. Store the data, and send its key")
        try:
            packed: bytes = packb(body)
        except (TypeError, ValueError, OverflowError) as error:
            raise BadRequest(f"a message has texts, numbers, bytes, lists and dictionaries of these: {error}") from None
        if len(packed) > BODY_BYTES_MAX:
            raise BadRequest(f"a message of {len(packed)} bytes; at most {BODY_BYTES_MAX}. Store the data, and send its key")
        try:
            decode_body(packed)
        except UndecodableBody as error:
            raise BadRequest(f"consumers could not decode this body ({error}); use strings or numbers as dictionary keys") from None
        return NewMessage(topic, id or self._make_id(12), key, packed)

    async def outcome(self, gid: str) -> State:
        """Of a transaction that the coordinator does not know. If nothing is known here either, it is rolled back from now on."""
        result = await self._ask(GetOutcome(gid))
        if isinstance(result, Forgotten):
            raise BadRequest(f"transaction {gid}: it is longer ago than outcomes are remembered")
        if not isinstance(result, Decision):
            result = await self.write(Decide(gid, False))
        return result.state if isinstance(result, Decision) else State.ROLLED_BACK

    # Answers about messages

    async def answer(self, consuming: Consuming, what: int | Failure) -> None:
        """Acknowledges a sequence number or reports a failure, in the background. Waits only while too many answers are unwritten."""
        while self._answer_count >= ANSWERS_MAX and self._answering is not None:
            await asyncio.wait([self._answering])
        self._answers.setdefault((consuming.topic, consuming.group, consuming.generation, type(what)), []).append(what)
        self._answer_count += 1
        if self._answering is None:
            self._answering = asyncio.create_task(self._write_answers())

    async def _write_answers(self) -> None:
        """Until they are written: the leader would wait for them as long as this process lives."""
        try:
            while self._answers:
                answers, self._answers, self._answer_count = self._answers, {}, 0
                works = [self.write(_report(topic, group, generation, rows)) for (topic, group, generation, _), rows in answers.items()]
                results = await asyncio.gather(*works, return_exceptions=True)
                left = {key: rows for (key, rows), result in zip(answers.items(), results) if _may_be_repeated(result)}
                if left and self.is_closed:
                    return  # these messages come again, to another process
                for key, rows in left.items():
                    self._answers.setdefault(key, []).extend(rows)
                    self._answer_count += len(rows)
                if left:
                    await asyncio.sleep(PAUSE_S)
        finally:
            self._answering = None

    async def _flush(self) -> None:
        while self._answering is not None:
            await wait_until_ended(self._answering)

    # Consuming

    async def messages(self, topic: str, group: str, *, window: int, lease: float) -> AsyncGenerator[TopicMessage, None]:
        consuming = Consuming(self, topic, group, next(self._numbers), lease)
        self._alive = self._alive or asyncio.create_task(self._keep_alive())
        try:
            while not self.is_closed:
                try:
                    async with aclosing(self._subscribed(consuming, window)) as messages:
                        async for message in messages:
                            yield message
                except (Overloaded, Unavailable, Uncertain):  # another leader, or none
                    await asyncio.sleep(PAUSE_S)
            raise Unavailable(f"the messages of {topic!r} end here: the Coordinator is closed")
        finally:
            await consuming.leave()

    async def _subscribed(self, consuming: Consuming, window: int) -> AsyncGenerator[TopicMessage, None]:
        """Until the subscription ends."""
        await self._flush()
        await self.write(Join(consuming.topic, consuming.group))
        subscription = self._client.subscribe(
            "topics_consume",
            self.worker,
            consuming.number,
            consuming.topic,
            consuming.group,
            window,
            consuming.generation,
            packb(list(consuming.unanswered)),
            end="topics_leave",
            timeout=CALL_S,
        )
        async with subscription as deliveries:
            try:
                async for [packed] in deliveries:
                    assert isinstance(packed, bytes), packed
                    generation, rows = unpackb(packed)
                    if generation == GONE:
                        return
                    consuming.go_on_with(generation)
                    for row, failure_count in rows:
                        try:
                            message = TopicMessage(consuming, row, failure_count)
                        except UndecodableBody as error:
                            await consuming.set_aside(row[0], failure_count, f"the body cannot be decoded: {error}")
                        else:
                            yield consuming.hand_out(message)
            except (GeneratorExit, asyncio.CancelledError):
                # With the end of the subscription others get what is not answered by then: they would work on it at the same time.
                await consuming.leave()
                if self._answering is not None:
                    await asyncio.wait([self._answering], timeout=LEAVE_S)
                raise

    async def _keep_alive(self) -> None:
        while True:
            await asyncio.sleep(ALIVE_S)
            with suppress(QuorateError):
                await self.is_known()

    async def is_known(self) -> bool:
        """Tell the leader that this process lives. False if it has to subscribe anew."""
        return bool(await self._client.call("topics_alive", self.worker, timeout=CALL_S, repeatable=True))

    def questions(self, databases: Iterable[str]) -> Subscription:
        """Offer to tell what became of transactions in these databases. Each notification is [id, database]."""
        return self._client.subscribe("topics_answer", self.worker, sorted(databases), end="topics_leave", timeout=CALL_S)

    # Its end

    async def close(self) -> None:
        """Once everything that was said is written, if the cluster can be reached."""
        self.is_closed = True
        if self._alive is not None:
            self._alive.cancel()
            await asyncio.wait([self._alive])
        await self._wait_for_spawned()
        await self._flush()


def _report(topic: str, group: str, generation: int, answers: list[int | Failure]) -> Acknowledge | Fail:
    """Returns the operation for answers that are all of one type."""
    if isinstance(answers[0], Failure):
        return Fail(topic, group, generation, cast("list[Failure]", answers))
    return Acknowledge(topic, group, generation, cast("list[int]", answers))


def _may_be_repeated(result: object) -> bool:
    """Not what the machine refuses: its group was removed meanwhile. Nor what this user may no longer do."""
    return isinstance(result, QuorateError) and not isinstance(result, BadRequest | Forbidden)
