"""The outbox relay: claims messages, publishes them, and records the results.

An attempt starts only in the first half of a message's lease, so that it ends before the lease expires. Messages with the same topic and
key are published one at a time. If one of them fails, the messages queued behind it are returned to the table.

During an outage, the relay probes with only a few messages at a time, with backoff. The probes alternate between the oldest messages of
different topics and the messages with the fewest attempts, because the failures may be confined to one topic or to the oldest messages.
"""

import asyncio
from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from random import Random

from quorate.backoff import Backoff
from quorate.errors import QuorateError
from quorate.logs import application_logger
from quorate.transactions.outbox.evidence import Batch, Cause, FailureClassifier, is_network_error
from quorate.transactions.outbox.publisher import Destination, is_outage
from quorate.transactions.outbox.store import ClaimedMessage, ClaimOrder, OutboxStore, ReturnedMessage
from quorate.transactions.tasks import wait_until_set

IN_FLIGHT_MAX = 512
"""The maximum number of claimed messages in memory. At this limit, the messages take 512 MiB if each has the largest possible body."""
BATCH_MAX = 256
"""The maximum number of messages that the relay claims from the table at once."""
PROBE_COUNT = 8
"""The number of messages that the relay tries at a time during an outage, to detect recovery.

One message would not be enough, because that message might itself be invalid.
"""
POLL_INTERVAL_S = 1.0
"""The polling interval. The relay must poll because other processes also send messages and because delayed messages become due."""
STOP_TIMEOUT_S = 5.0
"""How long the relay waits at shutdown for the messages that are being published."""
BACKOFF_S_MIN = 0.1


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


class Relay:
    def __init__(self, name: str, store: OutboxStore, destination: Destination, settings: RelaySettings) -> None:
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
        self._unresponsive_count = 0
        """The number of consecutive batches in which the receiver did not respond to any message."""
        self._response_count = 0
        self._in_flight = 0
        """The number of claimed messages whose results have not been recorded in the table yet."""
        self._published: list[ClaimedMessage] = []
        self._returned: list[ReturnedMessage] = []
        self._has_results = asyncio.Event()
        self._has_settled = asyncio.Event()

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
                    room = PROBE_COUNT if self._unresponsive_count else BATCH_MAX
                    begin_until = asyncio.get_running_loop().time() + self._settings.lease_s / 2
                    claimed = await self._claim(room)
                    batch = Batch(len(claimed))
                    for chain in _chains(claimed):
                        publishing.create_task(self._publish_in_order(chain, batch, begin_until))
                    await self._wait(is_more=len(claimed) == room)
        finally:
            settling.cancel()
            with suppress(asyncio.CancelledError):
                await settling
            await self._settle()

    # Claim

    async def _claim(self, count: int) -> Collection[ClaimedMessage]:
        choice = (
            ClaimOrder.OLDEST
            if not self._unresponsive_count
            else ClaimOrder.OLDEST_OF_EACH_TOPIC
            if self._unresponsive_count % 2
            else ClaimOrder.LEAST_TRIED
        )
        try:
            claimed = await self._store.claim(count, self._settings.lease_s, choice=choice)
        except QuorateError as error:
            self._failed_claims += 1
            self._warn("cannot claim outbox messages", error)
            return ()
        self._failed_claims = 0
        self._in_flight += len(claimed)
        return claimed

    async def _wait(self, *, is_more: bool) -> None:
        """Waits until new messages might be available and there is room to claim them."""
        if self._failed_claims:
            await wait_until_set(self._stopping, self._settings.backoff_s(self._failed_claims, self._rng))
            return
        if not is_more and not self._unresponsive_count:
            await wait_until_set(self._woken, POLL_INTERVAL_S)
        while self._in_flight > (0 if self._unresponsive_count else IN_FLIGHT_MAX - BATCH_MAX) and not self._stopping.is_set():
            self._has_settled.clear()
            await self._has_settled.wait()
        if self._unresponsive_count:
            await wait_until_set(self._stopping, self._settings.backoff_s(self._unresponsive_count, self._rng))

    # Publish

    async def _publish_in_order(self, chain: Iterable[ClaimedMessage], batch: Batch, begin_until: float) -> None:
        waiting = deque(chain)
        passed: list[ReturnedMessage] = []  # These failed messages become dead letters if a message behind them is published now.
        lookahead_count = 0
        try:
            while waiting and asyncio.get_running_loop().time() < begin_until and not self._stopping.is_set():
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
        if not claimed.has_valid_headers:
            return _Failure(ReturnedMessage(claimed, "the stored headers are not a JSON object", is_dead=True))
        unresponsive_count, response_count, attempt_index = self._unresponsive_count, self._response_count, self._classifier.begin()
        try:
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
                self._on_response()
                self._warn("outbox message was rejected", error, message=claimed.message.id)
            elif response_count == self._response_count:
                if not self._unresponsive_count:
                    self._warn("cannot publish outbox messages; they will be retried", error)
                self._unresponsive_count = max(self._unresponsive_count, unresponsive_count + 1)  # Concurrent failures count as one.
            return _Failure(self._returned_after(claimed, error, is_blamed=not is_outage(error) and cause is not Cause.OUTAGE), cause)
        self._on_response()
        self._classifier.on_published(claimed.message.id, batch, attempt_index)
        self._published.append(claimed)
        self._has_results.set()
        return None

    def _returned_after(self, claimed: ClaimedMessage, error: BaseException, *, is_blamed: bool) -> ReturnedMessage:
        return ReturnedMessage(
            claimed,
            f"{type(error).__name__}: {error}",
            self._settings.backoff_s(claimed.attempts, self._rng),
            is_tried=is_blamed or self._settings.counts(claimed.attempts),
            is_dead=is_blamed and claimed.attempts >= self._settings.attempts,
        )

    def _on_response(self) -> None:
        self._unresponsive_count = 0
        self._response_count += 1

    def _return(self, *returned: ReturnedMessage) -> None:
        for each in returned:
            if each.is_dead:
                application_logger().warning(
                    "outbox message became a dead letter", database=self._name, reason=each.error, message=each.claimed.message.id
                )
        self._returned.extend(returned)
        self._has_results.set()

    # Settle

    async def _settle_all(self) -> None:
        failures = 0
        while True:
            await self._has_results.wait()
            self._has_results.clear()
            if await self._settle():
                failures = 0
            else:
                failures += 1
                self._has_results.set()
                await asyncio.sleep(self._settings.backoff_s(failures, self._rng))

    async def _settle(self) -> bool:
        """Records all pending results in one transaction, and returns whether that succeeded."""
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
        if any(each.message.key is not None for each in published) or returned:
            self.wake()  # Later messages with the same keys can now be published.
        for each in returned:
            if 0 < each.backoff_s < POLL_INTERVAL_S:
                asyncio.get_running_loop().call_later(each.backoff_s, self.wake)
        return True

    def _warn(self, what: str, error: BaseException, **details: str) -> None:
        application_logger().warning(what, database=self._name, reason=f"{type(error).__name__}: {error}", **details)


def _chains(claimed: Collection[ClaimedMessage]) -> Collection[list[ClaimedMessage]]:
    """Groups messages by topic and key. The messages in each group must be published in order."""
    chains: dict[tuple[str, str | int], list[ClaimedMessage]] = {}
    for each in claimed:
        chains.setdefault((each.message.topic, each.seq if each.message.key is None else each.message.key), []).append(each)
    return chains.values()


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
