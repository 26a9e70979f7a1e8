"""The relay: claims messages, publishes them, and settles what became of each.

Publishing begins in the first half of a message's lease and ends in the second. Messages of one topic and key are published one after the
other; when one fails, those behind it go back to the table. During an outage only a few messages at a time are tried, with backoff. These
probes alternate between the oldest messages of different topics and the least tried ones, because the failures may be confined to one topic
or to the oldest messages.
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
from quorate.transactions.outbox.evidence import Batch, Cause, Evidence, is_network_error
from quorate.transactions.outbox.publisher import Destination, is_outage
from quorate.transactions.outbox.store import Choice, Claimed, Returned, Store
from quorate.transactions.tasks import wait_until_set

IN_FLIGHT_MAX = 512
"""Claimed messages in memory: half a gigabyte, if all had the largest body."""
BATCH_MAX = 256
"""Of one claim."""
PROBE_COUNT = 8
"""Messages that are tried while nobody answers: one of them alone may be the reason."""
LOOK_S = 1.0
"""Between two looks when nothing wakes the relay: other processes send too, and delays end."""
STOP_S = 5.0
"""For messages that are being published when the program ends."""
PAUSE_S_MIN = 0.1


@dataclass(frozen=True)
class RelaySettings:
    attempts: int
    """After so many, a message that is refused is given up."""
    lease_s: float
    """For how long claimed messages are this relay's: twice the longest time that publishing one may take."""
    pause_s_max: float
    """Between two attempts."""

    def counts(self, attempts: int) -> bool:
        """Whether an attempt during an outage counts. The backoff has to grow, but half of the attempts remain for after the outage."""
        return attempts <= max(1, self.attempts // 2)

    def pause_s(self, attempts: int, rng: Random) -> float:
        backoff = Backoff(PAUSE_S_MIN, self.pause_s_max, jitter=0.5)
        return backoff.jittered(backoff.delay(attempts - 1), rng)


@dataclass(frozen=True)
class _Failure:
    """A failed attempt."""

    returned: Returned
    cause: Cause | None = None
    """Set if the publisher's error is unclassified."""


class Relay:
    def __init__(self, name: str, store: Store, destination: Destination, settings: RelaySettings) -> None:
        self._name = name
        self._store = store
        self._destination = destination
        self._evidence = Evidence(settings.attempts)
        self._settings = settings
        self._rng = Random()
        self._running: asyncio.Task[None] | None = None
        self._woken = asyncio.Event()
        self._stopping = asyncio.Event()
        self._failed_claims = 0
        self._silent = 0
        """Claims in a row of which no message had an answer."""
        self._answer_count = 0
        self._in_flight = 0
        """Claimed and not settled."""
        self._published: list[Claimed] = []
        self._returned: list[Returned] = []
        self._has_results = asyncio.Event()
        self._has_settled = asyncio.Event()

    def start(self) -> None:
        self._running = asyncio.create_task(self._run())

    def wake(self) -> None:
        """There may be something to publish."""
        self._woken.set()

    async def stop(self) -> None:
        """What is being published may end; everything else is free for other relays at once."""
        assert self._running is not None, "start it first"
        self._stopping.set()
        self._woken.set()
        self._has_settled.set()
        _, late = await asyncio.wait([self._running], timeout=STOP_S)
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
                    room = PROBE_COUNT if self._silent else BATCH_MAX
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

    async def _claim(self, count: int) -> Collection[Claimed]:
        choice = Choice.OLDEST if not self._silent else Choice.OLDEST_OF_EACH_TOPIC if self._silent % 2 else Choice.LEAST_TRIED
        try:
            claimed = await self._store.claim(count, self._settings.lease_s, choice=choice)
        except QuorateError as error:
            self._failed_claims += 1
            self._complain("messages cannot be claimed", error)
            return ()
        self._failed_claims = 0
        self._in_flight += len(claimed)
        return claimed

    async def _wait(self, *, is_more: bool) -> None:
        """Until another claim may find something, and there is room for it."""
        if self._failed_claims:
            await wait_until_set(self._stopping, self._settings.pause_s(self._failed_claims, self._rng))
            return
        if not is_more and not self._silent:
            await wait_until_set(self._woken, LOOK_S)
        while self._in_flight > (0 if self._silent else IN_FLIGHT_MAX - BATCH_MAX) and not self._stopping.is_set():
            self._has_settled.clear()
            await self._has_settled.wait()
        if self._silent:
            await wait_until_set(self._stopping, self._settings.pause_s(self._silent, self._rng))

    # Publish

    async def _publish_in_order(self, chain: Iterable[Claimed], batch: Batch, begin_until: float) -> None:
        waiting = deque(chain)
        passed: list[Returned] = []  # Failed messages that become dead letters if a message behind them is published now.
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
            self._return(*passed, *(Returned(each, is_tried=False) for each in waiting))

    def _lookahead_count(self, failure: _Failure) -> int:
        """How many messages behind a failed one are tried, to find out whether its failure is an outage."""
        if failure.cause is Cause.OUTAGE:
            return self._evidence.take_lookahead(failure.returned.claimed.message.id)
        return 1 if failure.cause is Cause.ONLY_FAILURE and failure.returned.is_dead else 0

    async def _attempt(self, claimed: Claimed, batch: Batch) -> _Failure | None:
        """Returns None if the message has been published."""
        if claimed.is_abandoned and claimed.attempts > self._settings.attempts:
            return _Failure(Returned(claimed, "each process that tried to publish it ended meanwhile", is_dead=True))
        if not claimed.has_valid_headers:
            return _Failure(Returned(claimed, "the stored headers are not a JSON object", is_dead=True))
        silent, answer_count, attempt_index = self._silent, self._answer_count, self._evidence.begin()
        try:
            await self._destination.publish(claimed.message, timeout_s=self._settings.lease_s / 2)
        except (Exception, asyncio.CancelledError) as error:
            if _is_cancelled():  # Otherwise the CancelledError comes from something that the publisher awaited.
                self._return(Returned(claimed))
                raise
            is_classified = is_outage(error) or self._destination.is_rejection(error)
            cause = None if is_classified else self._evidence.on_failed(claimed.message.id, batch, attempt_index)
            if cause is Cause.ONLY_FAILURE and is_network_error(error):
                cause = Cause.OUTAGE
            # Fewer failing messages than a batch cannot crowd others out of a claim, so they do not slow the relay down.
            if not is_outage(error) and (cause is not Cause.OUTAGE or self._evidence.failing_count < BATCH_MAX):
                self._on_answer()
                self._complain("a message is refused", error, message=claimed.message.id)
            elif answer_count == self._answer_count:
                if not self._silent:
                    self._complain("messages cannot be published, and are kept", error)
                self._silent = max(self._silent, silent + 1)  # all that were tried at once count as one
            return _Failure(self._returned_after(claimed, error, is_blamed=not is_outage(error) and cause is not Cause.OUTAGE), cause)
        self._on_answer()
        self._evidence.on_published(claimed.message.id, batch, attempt_index)
        self._published.append(claimed)
        self._has_results.set()
        return None

    def _returned_after(self, claimed: Claimed, error: BaseException, *, is_blamed: bool) -> Returned:
        return Returned(
            claimed,
            f"{type(error).__name__}: {error}",
            self._settings.pause_s(claimed.attempts, self._rng),
            is_tried=is_blamed or self._settings.counts(claimed.attempts),
            is_dead=is_blamed and claimed.attempts >= self._settings.attempts,
        )

    def _on_answer(self) -> None:
        self._silent = 0
        self._answer_count += 1

    def _return(self, *returned: Returned) -> None:
        for each in returned:
            if each.is_dead:
                application_logger().warning(
                    "a message is given up", database=self._name, reason=each.error, message=each.claimed.message.id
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
                await asyncio.sleep(self._settings.pause_s(failures, self._rng))

    async def _settle(self) -> bool:
        """All that is known by now, in one transaction."""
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
            self._complain("published messages cannot be marked, and may be published again", error)
            return False
        self._in_flight -= len(published) + len(returned)
        self._has_settled.set()
        if any(each.message.key is not None for each in published) or returned:
            self.wake()  # those behind them may go
        for each in returned:
            if 0 < each.pause_s < LOOK_S:
                asyncio.get_running_loop().call_later(each.pause_s, self.wake)
        return True

    def _complain(self, what: str, error: BaseException, **details: str) -> None:
        application_logger().warning(what, database=self._name, reason=f"{type(error).__name__}: {error}", **details)


def _chains(claimed: Collection[Claimed]) -> Collection[list[Claimed]]:
    """Messages that have to be published one after the other."""
    chains: dict[tuple[str, str | int], list[Claimed]] = {}
    for each in claimed:
        chains.setdefault((each.message.topic, each.seq if each.message.key is None else each.message.key), []).append(each)
    return chains.values()


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
