"""One librdkafka producer, and the thread that creates, polls and destroys it, because each of those steps can block.

Invariant: once a call of `send` has ended, librdkafka no longer holds its message. Otherwise librdkafka could send the message long after
another relay has published both that message and later ones with the same key. A single message cannot be withdrawn, so cancelling a call
stops the whole producer.
"""

import asyncio
import logging
import sys
import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

lazy from confluent_kafka import KafkaError, KafkaException, Message, Producer

from quorate.errors import Unavailable
from quorate.transactions.application.outbox.kafka_settings import Redactor
from quorate.transactions.application.outbox.message import MessageRejected

POLL_TIMEOUT_S = 0.1
"""The longest time that the thread takes to notice that it must stop. A delivery report wakes it immediately."""
BATCH_REJECTIONS = (
    "MSG_SIZE_TOO_LARGE",
    "RECORD_LIST_TOO_LARGE",
    "INVALID_RECORD",
    "_INVALID_DIFFERENT_RECORD",
    "INVALID_MSG",
    "INVALID_MSG_SIZE",
)
"""The errors with which a broker rejects a whole batch, because of its total size or because of any one of its messages."""
TOPIC_REJECTIONS = ("TOPIC_EXCEPTION", "UNKNOWN_TOPIC_OR_PART", "_UNKNOWN_TOPIC")
"""The errors for a topic that is invalid or does not exist. Every error that is in neither list is an outage, which the relay
confines to the topic.
"""


class Record(NamedTuple):
    topic: str
    key: bytes | None
    value: bytes
    headers: list[tuple[str, str | bytes | None]]


class BatchRejected(MessageRejected, is_own=True):
    """Kafka rejected the batch that contained the message. The cause may be another message in that batch."""


class KafkaProducer:
    """A producer that starts on the first call of `send`. It cannot be restarted after it has stopped."""

    def __init__(self, settings: Mapping[str, Any]) -> None:
        import_module("confluent_kafka")  # Otherwise the thread imports it, and a fork does not pause that thread.
        self._settings = settings
        self._redactor = Redactor(settings)
        self._lock = threading.Lock()
        """Guards the next four attributes. It is never held during a blocking call."""
        self._producer: Producer | None = None
        """The only reference to the producer. Dropping the last reference blocks, so only the thread may do that."""
        self._reports: set[Future[KafkaError | None]] = set()
        self._ended: Future[None] | None = None
        """Completes when the thread has destroyed the producer. It is None until the thread is started."""
        self._stop_reason: str | None = None
        self._created: Future[None] = _uncancellable()
        self._delivered_count = 0
        self._connection_error: str | None = None
        """The last connection error since the last successful delivery. librdkafka reports it separately from the timeouts it causes."""

    @property
    def is_stopped(self) -> bool:
        return self._stop_reason is not None

    async def send(self, record: Record) -> None:
        """Waits until Kafka has acknowledged the record. Raises MessageRejected or Unavailable otherwise."""
        with self._lock:
            self._check_not_stopped()
            if self._ended is None:
                ended: Future[None] = _uncancellable()
                _start_thread(partial(self._run, ended))
                self._ended = ended
        if not self._created.done():
            await asyncio.wrap_future(self._created)
        report = self._enqueue(record)
        try:
            error = await asyncio.wrap_future(report)
        finally:
            if not report.done():
                self.stop("the Kafka producer was stopped because publishing another message was cancelled or timed out")
        if error is None:
            return
        failure = self._classify(error, record.topic)
        # A producer can fail to notice that a partition has recovered (librdkafka issue 5430). One that has delivered nothing yet is kept,
        # because it may still be connecting, and its replacement would take just as long.
        if error.name() == "_MSG_TIMED_OUT" and self._delivered_count:
            self.stop(f"the Kafka producer was stopped after another message timed out: {failure}")
        raise failure

    def stop(self, reason: str) -> None:
        """Discards all messages that have not been acknowledged, and makes the thread destroy the producer. It does not block."""
        with self._lock:
            if self.is_stopped:
                return
            self._stop_reason = self._redactor.redact(reason)
            if self._producer is not None:
                self._producer.purge(in_queue=True, in_flight=True, blocking=False)
            reports, self._reports = self._reports, set()
        for report in reports:
            report.set_result(KafkaError(KafkaError._PURGE_QUEUE, self._stop_reason))

    async def wait_until_destroyed(self) -> None:
        if self._ended is not None:
            await asyncio.wrap_future(self._ended)

    def _check_not_stopped(self) -> None:
        if self._stop_reason is not None:
            raise Unavailable(self._stop_reason)

    def _enqueue(self, record: Record) -> Future[KafkaError | None]:
        report: Future[KafkaError | None] = _uncancellable()
        with self._lock:
            self._check_not_stopped()
            assert self._producer is not None, "a producer that could not be created has been stopped"
            try:
                self._producer.produce(**record._asdict(), on_delivery=partial(self._on_delivery, report))
            except BufferError:
                raise Unavailable("the queue of the Kafka producer is full; increase its queue.buffering.max.* settings") from None
            except KafkaException as error:
                report.set_result(error.args[0])
            else:
                self._reports.add(report)
        return report

    def _classify(self, error: KafkaError, topic: str) -> MessageRejected | Unavailable:
        reason = self._redactor.redact(f"{error.name()}: {error.str()}")
        if error.name() in BATCH_REJECTIONS + TOPIC_REJECTIONS:
            kind = BatchRejected if error.name() in BATCH_REJECTIONS else MessageRejected
            return kind(f"Kafka rejected the message for topic {topic!r}: {reason}")
        if error.name() == "_MSG_TIMED_OUT":
            reason += f"; {self._connection_error or 'the partition may have no leader or too few in-sync replicas'}"
        return Unavailable(f"Kafka did not acknowledge the message for topic {topic!r}: {reason}")

    # The following methods run in the thread.

    def _run(self, ended: Future[None]) -> None:
        try:
            logger = _RedactingLogger(self._settings["logger"], self._redactor)
            self._producer = Producer({**self._settings, "logger": logger, "error_cb": self._on_error})
            self._created.set_result(None)
            while not self.is_stopped:
                self._producer.poll(POLL_TIMEOUT_S)
            self._producer.poll(0)  # This releases the callbacks of the discarded messages.
        except BaseException as error:  # `poll` raises the fatal errors of the idempotent producer, and the errors of callbacks.
            self.stop(f"the Kafka producer failed: {type(error).__name__}: {error}")
        if not self._created.done():
            self._created.set_result(None)
        with self._lock:
            producer, self._producer = self._producer, None
        del producer
        ended.set_result(None)

    def _on_delivery(self, report: Future[KafkaError | None], error: KafkaError | None, message: Message) -> None:
        with self._lock:
            if report not in self._reports:  # `stop` has already completed the report.
                return
            self._reports.remove(report)
        if error is None:
            self._delivered_count += 1
            self._connection_error = None
            # librdkafka reports a failed batch as delivered, without offsets, if the next batch succeeds. The message is then lost unless
            # the broker checked the sequence numbers, which it cannot do while it has no state for the producer. A duplicate is safer.
            if (offset := message.offset()) is None or offset < 0:
                error = KafkaError(KafkaError._NO_OFFSET, "the broker did not confirm that it has stored the message")
        report.set_result(error)

    def _on_error(self, error: KafkaError) -> None:
        if error.name() != "_ALL_BROKERS_DOWN":  # This summary follows the error that names the cause.
            self._connection_error = self._redactor.redact(f"the last connection error was {error.name()}: {error.str()}")


class _RedactingLogger:
    """Passes librdkafka's log lines to a Python logger, without credentials."""

    def __init__(self, logger: logging.Logger, redactor: Redactor) -> None:
        self._logger = logger
        self._redactor = redactor

    def log(self, level: int, template: str, *arguments: object) -> None:
        self._logger.log(level, "%s", self._redactor.redact(template % arguments))


def _uncancellable[T]() -> Future[T]:
    """Returns a future that the thread can complete even if a task that waits for it has been cancelled."""
    future: Future[T] = Future()
    future.set_running_or_notify_cancel()
    return future


def _start_thread(run: Callable[[], None]) -> None:
    """Starts a thread of the operating system that does not delay the exit of the interpreter."""
    if (monkey := sys.modules.get("gevent.monkey")) is not None:  # As a greenlet, the polling loop would block all other greenlets.
        monkey.get_original("_thread", "start_new_thread")(run, ())
    else:
        threading.Thread(target=run, name="quorate-kafka", daemon=True).start()
