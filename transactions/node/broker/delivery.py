"""The work of the broker's leader: delivers messages to consumers, and starts status checks for messages of undecided transactions.

Invariants:

- A message is held by one consumer of a group at a time. If that consumer dies, the message is redelivered to another.
- A message is delivered only after the previous message with the same key has been acknowledged or has become a dead letter.

All state is derived from the log and from the connected consumers, so a new leader starts from scratch. This module has no clock and does
no I/O.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush

from quorate.backoff import Backoff
from quorate.transactions.model.topics.operations import Fail
from quorate.transactions.model.topics.records import GONE, Failure, HeldMessages, Message
from quorate.transactions.node.broker.machine import TopicsMachine
from quorate.transactions.node.broker.topic import Group, Topic
from quorate.transactions.node.coordinator.driver import HEARTBEAT_TIMEOUT_MS, RECONNECT_TIMEOUT_MS
from quorate.transactions.node.coordinator.log_clock import STEP_MS_MAX

AHEAD_MAX = 50_000
"""The maximum number of messages that can be delivered beyond a consumer group's oldest unacknowledged message."""
FAILED_MAX = 10_000
"""The maximum number of messages that await redelivery in one consumer group. At this limit, the group receives no new messages."""
BATCH_BYTES = 262_144
"""The approximate maximum size of the message bodies in one notification."""
BATCH_MAX = 100
STATUS_CHECK_BACKOFF_MS = Backoff(500, 30_000)
"""The backoff between status checks for one transaction. The checks are retried indefinitely."""
QUERIES_MAX = 200
"""The maximum number of coordinator queries that one scan starts."""
SCANNED_MAX = 2_000
"""The maximum number of transactions with held messages that one scan examines. Each scan continues where the previous one stopped."""
FIRST_CHECK_AFTER_MS = 500
"""How long a transaction's messages are held before the first status check.

The process that sent them usually reports the decision within milliseconds.
"""
SCAN_INTERVAL_MS = 200
"""The interval between scans for timeouts and due retries. Scans run only while a timeout or retry might be pending."""


@dataclass(slots=True, eq=False)
class Consumer:
    """A process's subscription to a consumer group."""

    worker: str
    topic: str
    group: str
    number: int
    """The id of the subscription within its process. It stays the same after a reconnect."""
    window: int
    """The maximum number of unacknowledged messages."""
    send: Callable[[int, list[tuple[Message, int]]], None]
    """The function that sends a batch to the consumer. Its arguments are the group's generation and a list of (message, failure count)
    pairs.
    """
    takes_more: Callable[[], bool] = lambda: True
    """A function that returns False while the consumer still has unread data. In that case, delivery is retried in a later scan."""
    has: dict[int, None] = field(default_factory=dict)
    """The sequence numbers of the unacknowledged messages, in delivery order."""
    lost_ms: int | None = None
    """The time at which the subscription's connection closed. The process might reconnect without renewing this subscription."""


@dataclass(slots=True, eq=False)
class Process:
    """A connected process that consumes messages, or that responds to status checks for the databases that it has declared."""

    id: str
    heartbeat_ms: int
    lost_ms: int | None = None
    connection: object = None
    """The most recent connection of the process."""
    databases: frozenset[str] = frozenset()
    ask: Callable[[HeldMessages], None] | None = None
    end_checks: Callable[[], None] = lambda: None
    """The function that ends the subscription to status checks, so that the process subscribes again."""
    consumers: list[Consumer] = field(default_factory=list)

    def is_gone(self, now_ms: int) -> bool:
        return now_ms - self.heartbeat_ms >= HEARTBEAT_TIMEOUT_MS or (
            self.lost_ms is not None and now_ms - self.lost_ms >= RECONNECT_TIMEOUT_MS
        )


@dataclass(slots=True)
class DeliveryWork:
    """The work that the service must do after a scan."""

    charged: list[Fail] = field(default_factory=list)
    """The `Fail` operations to propose, one for each message that a process was handling when it died."""
    undecided: list[HeldMessages] = field(default_factory=list)
    """The held messages for which the coordinator must be asked whether their transaction committed."""


class Feed:
    """The delivery state of a consumer group. It exists only while the group has consumers."""

    def __init__(self, topic: Topic, group: Group) -> None:
        self.topic = topic
        self.group = group
        self.generation = group.generation
        self.consumers: deque[Consumer] = deque()
        self.holders: dict[int, Consumer] = {}
        self._cursor = group.position
        """The first sequence number that has not been examined yet."""
        self._ready: deque[int] = deque()
        self._keys: dict[str, deque[int]] = {}
        """For each ordering key that has a message in progress, the sequence numbers of the later messages that are waiting."""
        self._later: list[tuple[int, int]] = []
        """A heap of redeliveries, as pairs of due time and sequence number."""
        self._key_of: dict[int, str] = {}
        """The ordering key of each keyed message that is in progress, by sequence number."""
        for sequence in sorted(group.failed):
            if self._take_key(sequence, group.failed[sequence].message.key):
                heappush(self._later, (group.failed[sequence].due_ms, sequence))

    @property
    def is_waiting(self) -> bool:
        """True if a redelivery is scheduled or a consumer holds an unacknowledged message."""
        return bool(self._later or self.holders)

    def on_settled(self, sequence: int) -> None:
        """Updates the delivery state after a message has been acknowledged, has failed, or has become a dead letter."""
        if (holder := self.holders.pop(sequence, None)) is not None:
            holder.has.pop(sequence, None)
        if (failed := self.group.failed.get(sequence)) is None:
            self._free_key(sequence)
        elif sequence in self._key_of or self._take_key(sequence, failed.message.key):  # An earlier feed might have delivered it.
            heappush(self._later, (failed.due_ms, sequence))  # Later messages with the same key remain blocked.

    def requeue(self, consumer: Consumer) -> None:
        """Requeues a consumer's unacknowledged messages for other consumers."""
        for sequence in sorted(consumer.has, reverse=True):
            if self.holders.pop(sequence, None) is not None:
                self._redeliver(sequence)
        consumer.has.clear()

    def _redeliver(self, sequence: int) -> None:
        self._ready.appendleft(sequence)

    def adopt(self, consumer: Consumer, sequence: int) -> None:
        """Records that a consumer holds a message that it received from a previous leader or over an earlier connection."""
        message = self.message(sequence)
        if message is None or sequence in self.holders:
            return
        self.holders[sequence] = consumer
        consumer.has[sequence] = None
        self._take_key(sequence, message.key)

    def message(self, sequence: int) -> Message | None:
        """Returns a message, or None if the group no longer needs it."""
        if (failed := self.group.failed.get(sequence)) is not None:
            return failed.message
        return None if self.group.has_settled(sequence) else self.topic.messages.get(sequence)

    def deliver(self, unix_ms: int) -> None:
        """Delivers as many messages as the consumers accept, in round-robin order."""
        while self._later and self._later[0][0] <= unix_ms:
            _, sequence = heappop(self._later)
            if sequence in self.group.failed and sequence not in self.holders:
                self._ready.append(sequence)
        for _ in range(len(self.consumers)):
            consumer = self.consumers[0]
            self.consumers.rotate(-1)
            while consumer.takes_more() and (batch := self._batch(consumer)):
                consumer.send(self.generation, batch)
        self.consumers.rotate(-1)  # The next call starts with a different consumer.

    def _batch(self, consumer: Consumer) -> list[tuple[Message, int]]:
        batch: list[tuple[Message, int]] = []
        size = 0
        while len(consumer.has) < consumer.window and len(batch) < BATCH_MAX and size < BATCH_BYTES:
            sequence = self._next()
            if sequence is None:
                break
            message = self.message(sequence)
            if message is None or sequence in self.holders:
                continue
            self.holders[sequence] = consumer
            consumer.has[sequence] = None
            failed = self.group.failed.get(sequence)
            batch.append((message, failed.failure_count if failed is not None else 0))
            size += len(message.body)
        return batch

    def _next(self) -> int | None:
        if self._ready:
            return self._ready.popleft()
        while self._cursor < self.topic.next and self._may_advance():
            sequence = self._cursor
            self._cursor += 1
            message = None if sequence in self.holders or self.group.has_settled(sequence) else self.topic.messages.get(sequence)
            if message is not None and self._take_key(sequence, message.key):
                return sequence
        return None

    def _may_advance(self) -> bool:
        return self._cursor - self.group.position < AHEAD_MAX and len(self.group.failed) < FAILED_MAX

    def _take_key(self, sequence: int, key: str) -> bool:
        """Reserves an ordering key for a message. Returns False if the message must wait for an earlier message with the same key."""
        if not key:
            return True
        if (waiting := self._keys.get(key)) is not None:
            waiting.append(sequence)
            return False
        self._keys[key] = deque()
        self._key_of[sequence] = key
        return True

    def _free_key(self, sequence: int) -> None:
        """Releases a message's ordering key, and passes the key to the next waiting message that the group still needs."""
        key = self._key_of.pop(sequence, None)
        if key is None:
            return
        waiting = self._keys[key]
        while waiting:
            following = waiting.popleft()
            if self.message(following) is not None:
                self._key_of[following] = key
                if following not in self.holders:
                    self._ready.append(following)
                return
        del self._keys[key]


class Delivery:
    """Delivers messages for as long as this node is the leader. It is the state machine's Listener."""

    def __init__(self, machine: TopicsMachine, now_ms: int, on_work: Callable[[], None]) -> None:
        self.machine = machine
        self.processes: dict[str, Process] = {}
        self._on_work = on_work
        """The callback that signals that `scan` has work to do."""
        self._feeds: dict[str, dict[str, Feed]] = {}
        """The delivery state of each consumer group, keyed by topic and then by group."""
        self._changed: dict[str, None] = {}
        """The topics that need to be scanned."""
        self._began_ms = now_ms
        self._scanned_ms = 0
        """The time of the last full scan."""
        self._charged: dict[tuple[Group, int], Fail] = {}
        """The `Fail` operations that are not in the log yet, keyed by group and sequence number. Each operation is for a message that a
        process was handling when it died.

        The operations are kept here instead of in the `Feed`, because the group might have no consumers left.
        """
        self._unexamined: deque[str] = deque()
        """The ids of the held messages that remain to be examined before the next pass starts."""
        self._status_checks: dict[str, tuple[int, int]] = {}
        """The number of status checks so far and the time of the next check, keyed by the id of a transaction's held messages."""

    # Events from the state machine

    def on_published(self, topic: Topic) -> None:
        if topic.name in self._feeds:
            self._wake(topic.name)

    def on_settled(self, topic: Topic, group: Group, sequences: Sequence[int]) -> None:
        for sequence in sequences if self._charged else ():
            self._charged.pop((group, sequence), None)
        for feed in self._feeds.get(topic.name, {}).values():
            if feed.group is group:
                for sequence in sequences:
                    feed.on_settled(sequence)
                self._wake(topic.name)

    def on_reset(self, topic: Topic, group: Group) -> None:
        self._charged = {key: charged for key, charged in self._charged.items() if key[0] is not group}
        for name, feed in list(self._feeds.get(topic.name, {}).items()):
            if feed.group is not group:
                continue
            if topic.groups.get(name) is group:
                self._feeds[topic.name][name] = self._renewed(feed)
            else:
                # All consumers are removed together, because the first consumer to resubscribe creates a new group with this name.
                for consumer in list(feed.consumers):
                    self._remove(self.processes[consumer.worker], consumer)
                    consumer.send(GONE, [])
            self._wake(topic.name)

    def _renewed(self, old: Feed) -> Feed:
        """Rebuilds the delivery state of a group. Consumers keep their unacknowledged messages unless the group was replayed."""
        feed = Feed(old.topic, old.group)
        feed.consumers = old.consumers
        for consumer in feed.consumers:
            has, consumer.has = consumer.has, {}
            if old.generation == feed.generation:
                for sequence in has:
                    feed.adopt(consumer, sequence)
        return feed

    def on_held(self) -> None:
        self._on_work()

    def _wake(self, topic: str) -> None:
        self._changed[topic] = None
        self._on_work()

    # Processes

    def on_process(
        self, id: str, now_ms: int, databases: frozenset[str] = frozenset(), ask: Callable[[HeldMessages], None] | None = None
    ) -> Process:
        """Registers a process that has connected or reconnected."""
        process = self.processes.setdefault(id, Process(id, now_ms))
        process.heartbeat_ms, process.lost_ms = now_ms, None
        if ask is not None:
            process.databases, process.ask = databases, ask
            for id_, (count, _) in self._status_checks.items():
                self._status_checks[id_] = count, now_ms
        self._on_work()
        return process

    def on_heartbeat(self, id: str, now_ms: int) -> bool:
        """Records a heartbeat. Returns False if the process is unknown and must reconnect."""
        process = self.processes.get(id)
        if process is None or process.lost_ms is not None:
            return False
        process.heartbeat_ms = now_ms
        return True

    def on_lost(self, process: Process, now_ms: int) -> None:
        """Records that the connection of a process has closed. The process may reconnect."""
        process.lost_ms = now_ms
        self._on_work()

    def on_consumer(self, process: Process, consumer: Consumer, had: Sequence[int], generation: int) -> None:
        """Adds a consumer. `had` lists the unacknowledged messages that it received over an earlier subscription."""
        for earlier in [each for each in process.consumers if each.number == consumer.number]:
            self._remove(process, earlier)  # This deletes the feed if it has no other consumer, so it must come first.
        topic = self.machine.topics[consumer.topic]
        group = topic.groups[consumer.group]
        feed = self._feeds.setdefault(topic.name, {}).get(consumer.group)
        if feed is None:
            feed = self._feeds[topic.name][consumer.group] = Feed(topic, group)
        process.consumers.append(consumer)
        feed.consumers.append(consumer)
        if generation == group.generation:
            for sequence in had:
                feed.adopt(consumer, sequence)
        self._wake(topic.name)

    def on_left(self, process: Process, consumer: Consumer) -> None:
        """Removes a consumer that has unsubscribed."""
        if consumer in process.consumers:
            self._remove(process, consumer)

    def _remove(self, process: Process, consumer: Consumer) -> None:
        process.consumers.remove(consumer)
        feeds = self._feeds.get(consumer.topic, {})
        feed = feeds.get(consumer.group)
        if feed is not None and consumer in feed.consumers:
            feed.consumers.remove(consumer)
            feed.requeue(consumer)
            if not feed.consumers:
                del feeds[consumer.group]
                if not feeds:
                    del self._feeds[consumer.topic]
            self._wake(consumer.topic)

    # Scheduling

    def wait_ms(self) -> int | None:
        """Returns the time until the next scan if no event occurs first, or None if nothing is pending."""
        is_waiting = self.machine.held or self._charged or any(feed.is_waiting for feeds in self._feeds.values() for feed in feeds.values())
        return SCAN_INTERVAL_MS if is_waiting or any(process.lost_ms is not None for process in self.processes.values()) else None

    def scan(self, now_ms: int, unix_ms: int) -> DeliveryWork:
        due = DeliveryWork()
        changed, self._changed = self._changed, {}
        if now_ms - self._scanned_ms >= SCAN_INTERVAL_MS:
            self._scanned_ms = now_ms
            for process in list(self.processes.values()):
                if process.is_gone(now_ms):
                    self._remove_dead(process)
                for consumer in list(process.consumers):
                    if consumer.lost_ms is not None and now_ms - consumer.lost_ms >= HEARTBEAT_TIMEOUT_MS:
                        self._remove(process, consumer)
            due.charged = list(self._charged.values())
            due.undecided = self._ask(now_ms, unix_ms)
            changed = dict.fromkeys(self._feeds)
        for topic in changed:
            for feed in self._feeds.get(topic, {}).values():
                feed.deliver(unix_ms)
        return due

    def _remove_dead(self, process: Process) -> None:
        """Removes a dead process and redelivers its messages.

        Each of the process's consumers was probably handling the oldest message that it held, so a failure is recorded for that message. A
        message that keeps crashing its consumers therefore becomes a dead letter.
        """
        del self.processes[process.id]
        process.end_checks()
        for consumer in list(process.consumers):
            feed = self._feeds[consumer.topic][consumer.group]
            first = next(iter(consumer.has), None)
            if first is not None:
                del consumer.has[first], feed.holders[first]  # It is not redelivered until its failure is in the log.
                failed = feed.group.failed.get(first)
                count = failed.failure_count if failed is not None else 0
                failure = Failure(first, count, -1, "the consumer's process died")
                self._charged[feed.group, first] = Fail(consumer.topic, consumer.group, feed.generation, [failure])
            self._remove(process, consumer)
            consumer.send(GONE, [])  # A process that only missed its heartbeats will resubscribe.

    def _ask(self, now_ms: int, unix_ms: int) -> list[HeldMessages]:
        """Sends the status checks that are due. Each check goes to a process that has declared the transaction's deciding database.

        Returns the held messages whose transactions are decided by the coordinator instead. The caller queries the coordinator for their
        outcome.
        """
        held_by_id = self.machine.held
        if not self._unexamined:
            self._status_checks = {id: asked for id, asked in self._status_checks.items() if id in held_by_id}
            self._unexamined.extend(held_by_id)
        undecided: list[HeldMessages] = []
        for _ in range(min(len(self._unexamined), SCANNED_MAX)):
            if len(undecided) >= QUERIES_MAX:
                break
            if (held := held_by_id.get(self._unexamined.popleft())) is None:
                continue
            count, next_ms = self._status_checks.get(held.id, (0, now_ms))
            if next_ms > now_ms or not self._is_abandoned(held, now_ms, unix_ms):
                continue
            self._status_checks[held.id] = count + 1, now_ms + STATUS_CHECK_BACKOFF_MS.delay(count)
            if not held.decider:
                undecided.append(held)
                continue
            able = [process for process in self.processes.values() if held.decider in process.databases and process.lost_ms is None]
            if able:
                ask = able[count % len(able)].ask
                assert ask is not None, able
                ask(held)
        return undecided

    def _is_abandoned(self, held: HeldMessages, now_ms: int, unix_ms: int) -> bool:
        """Returns True if the sending process is unlikely to report the decision."""
        if not held.held_ms - STEP_MS_MAX < unix_ms < held.due_ms:  # It is overdue, or the clock has been set back.
            return True
        if not held.decider:  # Querying the coordinator has no side effects.
            return abs(unix_ms - held.held_ms) >= FIRST_CHECK_AFTER_MS
        had_time = now_ms - self._began_ms >= HEARTBEAT_TIMEOUT_MS and abs(unix_ms - held.held_ms) >= FIRST_CHECK_AFTER_MS
        return had_time and held.worker not in self.processes
