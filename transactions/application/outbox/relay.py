"""The outbox relay: claims messages, publishes them, and records the results.

An attempt starts only in the first half of a message's lease, so that it ends before the lease expires. Messages with the same topic and
key are published one at a time. If one of them fails, the messages queued behind it are returned to the table.

The messages that were claimed together are deleted together, once the last of them has been tried or after a short delay.

An outage is tracked for each topic, because it may be confined to that topic, as a missing permission or a full queue is. The relay probes
a failing topic with only a few messages at a time, with backoff, and publishes the other topics as usual. The probes alternate between the
oldest messages and those with the fewest attempts, because the failures may be confined to the oldest messages.

The starts and signals of durable sagas go to the coordinator. Their results say nothing about the publisher, and its outages do not apply
to them.
"""

import asyncio
from collections import deque
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random

from quorate.backoff import Backoff
from quorate.errors import Overloaded, QuorateError, Unavailable
from quorate.logs import application_logger
from quorate.tasks import wait_until_set
from quorate.transactions.application.outbox.evidence import Batch, Cause, FailureClassifier, is_network_error
from quorate.transactions.application.outbox.message import SAGA_TOPICS
from quorate.transactions.application.outbox.publisher import Destination, is_outage
from quorate.transactions.application.outbox.sagas import OpenedLog, deliver, start_suffix
from quorate.transactions.application.outbox.store import ClaimedMessage, ClaimOrder, OutboxStore, ReturnedMessage
from quorate.transactions.model.errors import Closed, UnknownRun, error_text

IN_FLIGHT_MAX = 512
"""The maximum number of claimed messages in memory. At this limit, the messages take 512 MiB if each has the largest possible body."""
BATCH_MAX = 256
"""The maximum number of messages that the relay claims from the table at once."""
PROBE_COUNT = 8
"""The number of messages that the relay tries at a time during an outage, to detect recovery.

One message would not be enough, because that message might itself be invalid.
"""
FAILING_TOPICS_MAX = 32
"""The maximum number of topics with outages of their own. If more topics fail, the relay assumes a single outage of all topics."""
POLL_INTERVAL_S = 1.0
"""The polling interval. The relay must poll because other processes also send messages and because delayed messages become due."""
STOP_TIMEOUT_S = 5.0
"""How long the relay waits at shutdown for the messages that are being published."""
SETTLE_DELAY_S = 0.02
"""How long a published message waits for the rest of its batch. A slow message delays the other keys of its batch by at most this much."""
CHAIN_DELAY_S = 0.25
"""How long a published message waits for the later messages of its batch that have the same key. Those hold the key anyway.

A crash of the relay repeats the messages of this period.
"""
BACKOFF_S_MIN = 0.1
CLOCK_CHECK_INTERVAL_S = 5.0
"""The interval between searches for messages that were scheduled while the database's clock was ahead."""


@dataclass(frozen=True)
class RelaySettings:
    attempts: int
    """The number of attempts after which a rejected message becomes a dead letter."""
    lease_s: float
    """How long this relay holds the messages that it has claimed. Publishing one message may take at most half of this time."""
    backoff_s_max: float
    """The maximum delay between two attempts."""

    def counts(self, attempts: int) -> bool:
        """Returns True if a failed attempt during an outage counts towards the message's limit of attempts.

        Early attempts are counted so that the backoff grows. An outage can use up only half of the allowed attempts, so that the rest
        remain available afterwards.
        """
        return attempts <= max(1, self.attempts // 2)

    def backoff_s(self, attempts: int, rng: Random) -> float:
        backoff = Backoff(BACKOFF_S_MIN, self.backoff_s_max, jitter=0.5)
        return backoff.jittered(backoff.delay(attempts - 1), rng)


@dataclass(frozen=True)
class _Failure:
    returned: ReturnedMessage
    cause: Cause | None = None
    """The inferred cause, if the publisher's error is unclassified."""


@dataclass
class _Outage:
    """The state of a topic whose messages fail for a reason that has nothing to do with them."""

    count: int = 0
    """The number of consecutive batches that have failed."""
    probe_at: float = 0.0
    """The time of the next probe, on the event loop's clock."""


class Relay:
    """A relay without a `destination` needs a store that claims only the messages of durable sagas."""

    def __init__(self, name: str, store: OutboxStore, destination: Destination | None, settings: RelaySettings, sagas: OpenedLog) -> None:
        self._sagas = sagas
        self._name = name
        self._store = store
        self._destination = destination
        self._classifier = FailureClassifier(settings.attempts)
        self._settings = settings
        self._rng = Random()
        self._running: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._stopping = asyncio.Event()
        self._failed_claims = 0
        self._outages: dict[str | None, _Outage] = {}
        """The outages by topic. The key None stands for all topics of the publisher, and replaces their keys."""
        self._check_clock_at = 0.0
        self._in_flight = 0
        """The number of claimed messages whose results have not been recorded in the table yet."""
        self._published: list[ClaimedMessage] = []
        self._returned: list[ReturnedMessage] = []
        self._has_results = asyncio.Event()
        self._has_ended_chain = asyncio.Event()
        self._is_settle_due = asyncio.Event()
        self._has_settled = asyncio.Event()
        self.command_count = 0
        """The number of starts and signals that this relay has delivered."""

    def start(self) -> None:
        self._running = asyncio.create_task(self._run())

    def wake(self) -> None:
        """Signals that there may be new messages to publish."""
        self._woken.set()

    async def stop(self) -> None:
        """Stops the relay. Attempts in progress may finish, and all other claimed messages are released immediately."""
        assert self._running is not None, "the relay has not been started"
        self._stopping.set()
        self._woken.set()
        self._has_settled.set()
        _, late = await asyncio.wait([self._running], timeout=STOP_TIMEOUT_S)
        if late:
            self._running.cancel()
        with suppress(asyncio.CancelledError):
            await self._running

    async def _run(self) -> None:
        settling = asyncio.create_task(self._settle_all())
        try:
            async with asyncio.TaskGroup() as publishing:
                while not self._stopping.is_set():
                    self._woken.clear()
                    try:
                        is_more = await self._start_batches(publishing)
                    except QuorateError as error:
                        self._failed_claims += 1
                        self._warn("cannot claim outbox messages", error)
                        await wait_until_set(self._stopping, self._settings.backoff_s(self._failed_claims, self._rng))
                    else:
                        self._failed_claims = 0
                        await self._wait(is_more=is_more)
        finally:
            settling.cancel()
            with suppress(asyncio.CancelledError):
                await settling
            await self._settle()

    # Claim

    async def _start_batches(self, publishing: asyncio.TaskGroup) -> bool:
        """Starts a probe if one is due, and a batch from the topics that have no outage. Returns True if more messages may be due."""
        if _now() >= self._check_clock_at and not await self._store.correct_times(self._settings.lease_s, self._settings.backoff_s_max):
            self._check_clock_at = _now() + CLOCK_CHECK_INTERVAL_S
        room = BATCH_MAX - await self._probe(publishing)
        began, failing = _now(), [topic for topic in self._outages if topic is not None]
        only_sagas = self._destination is None or None in self._outages
        is_full = await self._start_batch(publishing, room, excluded=failing, only_sagas=only_sagas) == room
        # The query has read past the whole backlog of the other topics, and must not run continuously.
        if (failing or only_sagas) and not is_full:
            await wait_until_set(self._stopping, _now() - began)
        return is_full

    async def _probe(self, publishing: asyncio.TaskGroup) -> int:
        """Starts the probe that has been due the longest, if any, and returns its number of messages."""
        topic = min(self._outages, key=lambda topic: self._outages[topic].probe_at, default=None)
        if (outage := self._outages.get(topic)) is None or outage.probe_at > _now():
            return 0
        choice = ClaimOrder.OLDEST_OF_EACH_TOPIC if outage.count % 2 else ClaimOrder.LEAST_TRIED
        count = await self._start_batch(publishing, PROBE_COUNT, choice=choice, topic=topic, excluded=() if topic else SAGA_TOPICS)
        outage.probe_at = _now() + self._settings.lease_s / 2  # The results of the probe replace this time.
        if count < PROBE_COUNT:  # So few messages are paced by their own backoff, and need not delay new messages.
            self._outages.pop(topic, None)
        return count

    async def _start_batch(
        self,
        publishing: asyncio.TaskGroup,
        count: int,
        *,
        choice: ClaimOrder = ClaimOrder.OLDEST,
        topic: str | None = None,
        excluded: Collection[str] = (),
        only_sagas: bool = False,
    ) -> int:
        """Claims up to `count` messages, starts to publish them, and returns their number."""
        begin_until = _now() + self._settings.lease_s / 2
        claimed = await self._store.claim(
            count, self._settings.lease_s, choice=choice, topic=topic, excluded=excluded, only_sagas=only_sagas
        )
        self._in_flight += len(claimed)
        if claimed:
            publishing.create_task(self._publish_batch(claimed, begin_until))
        return len(claimed)

    async def _wait(self, *, is_more: bool) -> None:
        """Waits until new messages might be available or a probe is due, and until there is room to claim messages."""
        if not is_more:
            await wait_until_set(self._woken, min([POLL_INTERVAL_S, *(outage.probe_at - _now() for outage in self._outages.values())]))
        while self._in_flight > IN_FLIGHT_MAX - BATCH_MAX and not self._stopping.is_set():
            self._has_settled.clear()
            await self._has_settled.wait()

    # Publish

    async def _publish_batch(self, claimed: Collection[ClaimedMessage], begin_until: float) -> None:
        batch = Batch(len(claimed))
        async with asyncio.TaskGroup() as chains:
            for chain in _chains(claimed):
                chains.create_task(self._publish_in_order(chain, batch, begin_until))
        self._is_settle_due.set()

    async def _publish_in_order(self, chain: Sequence[ClaimedMessage], batch: Batch, begin_until: float) -> None:
        waiting = deque(chain)
        passed: list[ReturnedMessage] = []  # These failed messages become dead letters if a message behind them is published now.
        lookahead_count = 0
        try:
            while waiting and _now() < begin_until and not self._stopping.is_set():
                failure = await self._attempt(waiting.popleft(), batch)
                if failure is None:
                    if passed:
                        self._return(*(replace(each, is_tried=True, is_dead=True) for each in passed))
                        passed.clear()
                    continue
                if waiting and not passed:
                    lookahead_count = self._lookahead_count(failure)
                if waiting and failure.cause is not None and len(passed) < lookahead_count:
                    is_tried = self._settings.counts(failure.returned.claimed.attempts)
                    passed.append(replace(failure.returned, is_tried=is_tried, is_dead=False))
                    continue
                self._return(failure.returned)
                if passed or not failure.returned.is_dead:
                    break
        finally:
            self._return(*passed, *(ReturnedMessage(each, is_tried=False) for each in waiting))
            self._has_ended_chain.set()

    def _lookahead_count(self, failure: _Failure) -> int:
        """Returns how many of the messages queued behind a failed message should be tried. Trying them reveals whether the failure is
        caused by an outage.
        """
        if failure.cause is Cause.OUTAGE:
            return self._classifier.take_lookahead(failure.returned.claimed.message.id)
        return 1 if failure.cause is Cause.ONLY_FAILURE and failure.returned.is_dead else 0

    async def _attempt(self, claimed: ClaimedMessage, batch: Batch) -> _Failure | None:
        """Makes one attempt to publish a message. Returns None on success."""
        if claimed.is_abandoned and claimed.attempts > self._settings.attempts:
            return _Failure(
                ReturnedMessage(claimed, "every process that tried to publish the message exited during the attempt", is_dead=True)
            )
        if claimed.message.topic in SAGA_TOPICS:
            return await self._attempt_command(claimed)
        assert self._destination is not None, "a relay without a publisher claims only the messages of durable sagas"
        if not claimed.has_valid_headers:
            return _Failure(ReturnedMessage(claimed, "the stored headers are not a JSON object", is_dead=True))
        topic, attempt_index = claimed.message.topic, self._classifier.begin()
        outage = self._outages.get(self._scope(topic))
        failed_count = outage.count if outage else 0
        try:
            await asyncio.sleep(0)  # The whole batch must read `failed_count` first, even if its attempts fail without waiting.
            await self._destination.publish(claimed.message, timeout_s=self._settings.lease_s / 2)
        except (Exception, asyncio.CancelledError) as error:
            if _is_cancelled():  # Otherwise the CancelledError comes from something that the publisher awaited.
                self._return(ReturnedMessage(claimed))
                raise
            is_classified = is_outage(error) or self._destination.is_rejection(error)
            cause = None if is_classified else self._classifier.on_failed(claimed.message.id, batch, attempt_index)
            if cause is Cause.ONLY_FAILURE and is_network_error(error):
                cause = Cause.OUTAGE
            # If fewer than a full batch of messages are failing, they cannot keep other messages from being claimed, so the relay does not
            # back off.
            if not is_outage(error) and (cause is not Cause.OUTAGE or self._classifier.failing_count < BATCH_MAX):
                self._on_response(topic)
                self._warn("outbox message was rejected", error, message=claimed.message.id)
            else:
                self._on_outage(topic, error, failed_count if outage is self._outages.get(self._scope(topic)) else 0)
            return _Failure(self._returned_after(claimed, error, is_blamed=not is_outage(error) and cause is not Cause.OUTAGE), cause)
        self._on_response(topic)
        self._classifier.on_published(claimed.message.id, batch, attempt_index)
        self._published.append(claimed)
        self._has_results.set()
        return None

    async def _attempt_command(self, claimed: ClaimedMessage) -> _Failure | None:
        """Makes one attempt to deliver a start or a signal to the coordinator. Returns None on success."""
        message, is_before_start = claimed.message, False
        failed_count = self._outages.get(message.topic, _Outage()).count
        try:
            await asyncio.sleep(0)  # See `_attempt`.
            async with asyncio.timeout(self._settings.lease_s / 2):
                # A signal gets further attempts while its start is held back. If this query came last, it could miss a delivered start.
                if message.key is not None and claimed.attempts >= self._settings.attempts:
                    is_before_start = await self._has_start(message.key)
                await deliver(self._sagas, claimed)
        except asyncio.CancelledError:
            self._return(ReturnedMessage(claimed))
            raise
        except Exception as error:
            if is_outage(error) and not isinstance(error, Overloaded):  # One full run must not delay the signals of others.
                self._on_outage(message.topic, error, failed_count)
            else:
                self._on_response(message.topic)
            is_blamed = not is_outage(error) and not (is_before_start and isinstance(error, UnknownRun))
            returned = self._returned_after(claimed, error, is_blamed=is_blamed)
            return _Failure(replace(returned, is_dead=True) if isinstance(error, Closed) else returned)
        self._on_response(message.topic)
        self.command_count += 1
        self._published.append(claimed)
        self._has_results.set()
        return None

    async def _has_start(self, run: str) -> bool:
        try:
            return await self._store.has_start(start_suffix(run))
        except QuorateError as error:
            raise Unavailable(str(error)) from None

    def _returned_after(self, claimed: ClaimedMessage, error: BaseException, *, is_blamed: bool) -> ReturnedMessage:
        return ReturnedMessage(
            claimed,
            f"{type(error).__name__}: {error_text(error)}",
            self._settings.backoff_s(claimed.attempts, self._rng),
            is_tried=is_blamed or self._settings.counts(claimed.attempts),
            is_dead=is_blamed and claimed.attempts >= self._settings.attempts,
        )

    def _scope(self, topic: str) -> str | None:
        """Returns the key of `_outages` that applies to a topic."""
        return None if None in self._outages and topic not in SAGA_TOPICS else topic

    def _on_response(self, topic: str) -> None:
        if self._outages.pop(self._scope(topic), None) is not None:
            self.wake()

    def _on_outage(self, topic: str, error: BaseException, failed_count: int) -> None:
        """Postpones the topic's next probe. `failed_count` is the outage's count when the attempt began, so that concurrent failures count
        as one.
        """
        if self._scope(topic) not in self._outages:
            self._warn("cannot publish outbox messages; they will be retried", error, topic=topic)
            self._outages[topic] = _Outage()
            if len(self._outages) > FAILING_TOPICS_MAX:
                self._outages = {None: _Outage()}
        outage = self._outages[self._scope(topic)]
        outage.count = max(outage.count, failed_count + 1)
        outage.probe_at = _now() + self._settings.backoff_s(outage.count, self._rng)

    def _return(self, *returned: ReturnedMessage) -> None:
        for each in returned:
            if each.is_dead:
                application_logger().warning(
                    "outbox message became a dead letter", database=self._name, reason=each.error, message=each.claimed.message.id
                )
        self._returned.extend(returned)
        if returned:  # The backoff begins when the result is recorded.
            self._settle_at_once()

    # Settle

    def _settle_at_once(self) -> None:
        for event in self._has_results, self._has_ended_chain, self._is_settle_due:
            event.set()

    async def _settle_all(self) -> None:
        failures = 0
        while True:
            await self._has_results.wait()
            await wait_until_set(self._has_ended_chain, CHAIN_DELAY_S)
            await wait_until_set(self._is_settle_due, SETTLE_DELAY_S)
            has_ended_chain = self._has_ended_chain.is_set()
            self._has_ended_chain.clear()
            self._has_results.clear()
            self._is_settle_due.clear()
            if await self._settle(has_ended_chain=has_ended_chain):
                failures = 0
            else:
                failures += 1
                self._settle_at_once()
                await asyncio.sleep(self._settings.backoff_s(failures, self._rng))

    async def _settle(self, *, has_ended_chain: bool = True) -> bool:
        """Records all pending results, and returns whether that succeeded."""
        published, returned = self._published, self._returned
        self._published, self._returned = [], []
        if not published and not returned:
            return True
        try:
            await self._store.settle(published, returned)
        except BaseException as error:
            self._published[:0], self._returned[:0] = published, returned
            if not isinstance(error, QuorateError):
                raise
            self._warn("cannot mark outbox messages as published; they may be published again", error)
            return False
        self._in_flight -= len(published) + len(returned)
        self._has_settled.set()
        if returned or (has_ended_chain and any(each.message.key is not None for each in published)):
            self.wake()  # Later messages with the same keys can now be published.
        for each in returned:
            if 0 < each.backoff_s < POLL_INTERVAL_S:
                asyncio.get_running_loop().call_later(each.backoff_s, self.wake)
        return True

    def _warn(self, what: str, error: BaseException, **details: str) -> None:
        application_logger().warning(what, database=self._name, reason=f"{type(error).__name__}: {error_text(error)}", **details)


def _chains(claimed: Collection[ClaimedMessage]) -> Collection[list[ClaimedMessage]]:
    """Groups messages by topic and key. The messages in each group must be published in order."""
    chains: dict[tuple[str, str | int], list[ClaimedMessage]] = {}
    for each in claimed:
        chains.setdefault((each.message.topic, each.seq if each.message.key is None else each.message.key), []).append(each)
    return chains.values()


def _now() -> float:
    return asyncio.get_running_loop().time()


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
