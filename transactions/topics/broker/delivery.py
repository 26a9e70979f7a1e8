"""What the leader of the topics does: give messages to consumers, and have somebody asked about messages whose transaction is undecided.

The rules: a message is with one consumer of a group at a time; when that is gone it goes to another. Of messages with the same key the next
one is given only when the one before it is done, or a dead letter. All this follows from the log and from who is connected, so the next
leader begins anew. There is no clock and no I/O here.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush

from quorate.backoff import Backoff
from quorate.transactions.coordinator.driver import LOST_MS, SILENT_MS
from quorate.transactions.topics.broker.machine import TopicsMachine
from quorate.transactions.topics.broker.topic import Group, Topic
from quorate.transactions.topics.operations import Fail
from quorate.transactions.topics.records import GONE, Failure, Held, Message

AHEAD_MAX = 50_000
"""How far a group is given messages beyond the oldest that is not done."""
FAILED_MAX = 10_000
"""Of messages that wait to be delivered again; with more, a group gets no new ones."""
BATCH_BYTES = 262_144
"""Bodies that one notification carries, about."""
BATCH_MAX = 100
ASK_BACKOFF_MS = Backoff(500, 30_000)
"""The delays between the queries for the outcome of one transaction, which never stop."""
ASKED_MAX = 200
"""Questions of one look."""
LEFT_MS = 500
"""Messages wait for their transaction for so long, before somebody asks: as a rule its process tells within milliseconds."""
LOOK_MS = 200
"""How often the leader looks for what only time brings, while there may be something."""


@dataclass(slots=True, eq=False)
class Consumer:
    """A subscription of a process to a group."""

    worker: str
    topic: str
    group: str
    number: int
    """Of the subscription, in its process; the same after it has connected anew."""
    window: int
    """Messages that it may have and not have answered."""
    send: Callable[[int, list[tuple[Message, int]]], None]
    """Gets the group's generation, and messages with the number of their failures."""
    takes_more: Callable[[], bool] = lambda: True
    """False while it has not read what was sent before: then it is looked at again later."""
    has: dict[int, None] = field(default_factory=dict)
    """Sequence numbers, oldest delivery first."""


@dataclass(slots=True, eq=False)
class Process:
    """One that consumes, or can tell what became of transactions in its databases."""

    id: str
    heard_ms: int
    lost_ms: int | None = None
    connection: object = None
    """The latest one."""
    databases: frozenset[str] = frozenset()
    ask: Callable[[Held], None] | None = None
    consumers: list[Consumer] = field(default_factory=list)

    def is_gone(self, now_ms: int) -> bool:
        return now_ms - self.heard_ms >= SILENT_MS or (self.lost_ms is not None and now_ms - self.lost_ms >= LOST_MS)


@dataclass(slots=True)
class Due:
    """What the service has to do."""

    charged: list[Fail] = field(default_factory=list)
    """One operation for each message with which a process died."""
    undecided: list[Held] = field(default_factory=list)
    """Transactions of which the coordinator has to be asked."""


class Feed:
    """A group while it has consumers."""

    def __init__(self, topic: Topic, group: Group) -> None:
        self.topic = topic
        self.group = group
        self.generation = group.generation
        self.consumers: deque[Consumer] = deque()
        self.holders: dict[int, Consumer] = {}
        self._cursor = group.position
        """Everything from here on was not looked at yet."""
        self._ready: deque[int] = deque()
        self._keys: dict[str, deque[int]] = {}
        """Keys in use, and the messages that wait for each."""
        self._later: list[tuple[int, int]] = []
        """When to deliver which message again."""
        self._key_of: dict[int, str] = {}
        """Of the message that uses a key."""
        for sequence in sorted(group.failed):
            if self._take_key(sequence, group.failed[sequence].message.key):
                heappush(self._later, (group.failed[sequence].due_ms, sequence))

    @property
    def is_waiting(self) -> bool:
        """For a time, or for a consumer to answer or to die."""
        return bool(self._later or self.holders)

    def on_settled(self, sequence: int) -> None:
        """Done, failed, or a dead letter."""
        if (holder := self.holders.pop(sequence, None)) is not None:
            holder.has.pop(sequence, None)
        if (failed := self.group.failed.get(sequence)) is not None:
            heappush(self._later, (failed.due_ms, sequence))  # its key stays in use
        else:
            self._free_key(sequence)

    def give_back(self, consumer: Consumer) -> None:
        """What it has goes to others."""
        for sequence in sorted(consumer.has, reverse=True):
            if self.holders.pop(sequence, None) is not None:
                self._redeliver(sequence)
        consumer.has.clear()

    def _redeliver(self, sequence: int) -> None:
        self._ready.appendleft(sequence)

    def adopt(self, consumer: Consumer, sequence: int) -> None:
        """A message that it got from another leader, or over another connection."""
        message = self.message(sequence)
        if message is None or sequence in self.holders:
            return
        self.holders[sequence] = consumer
        consumer.has[sequence] = None
        self._take_key(sequence, message.key)

    def message(self, sequence: int) -> Message | None:
        """None if the group is done with it."""
        if (failed := self.group.failed.get(sequence)) is not None:
            return failed.message
        return None if self.group.has_settled(sequence) else self.topic.messages.get(sequence)

    def deliver(self, unix_ms: int) -> None:
        """As much as the consumers take, in turn."""
        while self._later and self._later[0][0] <= unix_ms:
            _, sequence = heappop(self._later)
            if sequence in self.group.failed and sequence not in self.holders:
                self._ready.append(sequence)
        for _ in range(len(self.consumers)):
            consumer = self.consumers[0]
            self.consumers.rotate(-1)
            while consumer.takes_more() and (batch := self._batch(consumer)):
                consumer.send(self.generation, batch)
        self.consumers.rotate(-1)  # the next message is for the next one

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
        while self._cursor < self.topic.next and self._may_go_on():
            sequence = self._cursor
            self._cursor += 1
            message = None if sequence in self.holders or self.group.has_settled(sequence) else self.topic.messages.get(sequence)
            if message is not None and self._take_key(sequence, message.key):
                return sequence
        return None

    def _may_go_on(self) -> bool:
        return self._cursor - self.group.position < AHEAD_MAX and len(self.group.failed) < FAILED_MAX

    def _take_key(self, sequence: int, key: str) -> bool:
        """False if it has to wait for another message with that key."""
        if not key:
            return True
        if (waiting := self._keys.get(key)) is not None:
            waiting.append(sequence)
            return False
        self._keys[key] = deque()
        self._key_of[sequence] = key
        return True

    def _free_key(self, sequence: int) -> None:
        """For the next message that waits for it and is not done."""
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
    """Of one node, for as long as it leads. A Listener of the machine."""

    def __init__(self, machine: TopicsMachine, now_ms: int, on_work: Callable[[], None]) -> None:
        self.machine = machine
        self.processes: dict[str, Process] = {}
        self._on_work = on_work
        """Called when there is something for `look` to do."""
        self._feeds: dict[str, dict[str, Feed]] = {}
        """By topic and group."""
        self._changed: dict[str, None] = {}
        """Topics to be looked at."""
        self._began_ms = now_ms
        self._looked_ms = 0
        """When everything was looked at."""
        self._charged: dict[tuple[Group, int], Fail] = {}
        """By group and sequence number, until the log has it. The group may have no consumers by then."""
        self._asked: dict[str, tuple[int, int]] = {}
        """By id: how often it was asked what became of a transaction, and when next."""

    # What the machine tells while it applies commands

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
                for consumer in list(feed.consumers):  # all at once: the first that comes again makes a new group of this name
                    self._remove(self.processes[consumer.worker], consumer)
                    consumer.send(GONE, [])
            self._wake(topic.name)

    def _renewed(self, old: Feed) -> Feed:
        """What consumers have, they keep, unless the group was replayed."""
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
        self, id: str, now_ms: int, databases: frozenset[str] = frozenset(), ask: Callable[[Held], None] | None = None
    ) -> Process:
        """It has connected, perhaps again."""
        process = self.processes.setdefault(id, Process(id, now_ms))
        process.heard_ms, process.lost_ms = now_ms, None
        if ask is not None:
            process.databases, process.ask = databases, ask
            for id_, (count, _) in self._asked.items():
                self._asked[id_] = count, now_ms
        self._on_work()
        return process

    def on_heard(self, id: str, now_ms: int) -> bool:
        """The process lives. False if it is not known here, and should connect anew."""
        process = self.processes.get(id)
        if process is None or process.lost_ms is not None:
            return False
        process.heard_ms = now_ms
        return True

    def on_lost(self, process: Process, now_ms: int) -> None:
        """Its connection is closed. It may come back."""
        process.lost_ms = now_ms
        self._on_work()

    def on_consumer(self, process: Process, consumer: Consumer, had: Sequence[int], generation: int) -> None:
        """`had`: what its program got over an earlier subscription and has not answered."""
        topic = self.machine.topics[consumer.topic]
        group = topic.groups[consumer.group]
        feed = self._feeds.setdefault(topic.name, {}).get(consumer.group)
        if feed is None:
            feed = self._feeds[topic.name][consumer.group] = Feed(topic, group)
        for earlier in [each for each in process.consumers if each.number == consumer.number]:
            self._remove(process, earlier)
        process.consumers.append(consumer)
        feed.consumers.append(consumer)
        if generation == group.generation:
            for sequence in had:
                feed.adopt(consumer, sequence)
        self._wake(topic.name)

    def on_left(self, process: Process, consumer: Consumer) -> None:
        """It wants no more messages."""
        if consumer in process.consumers:
            self._remove(process, consumer)

    def _remove(self, process: Process, consumer: Consumer) -> None:
        process.consumers.remove(consumer)
        feeds = self._feeds.get(consumer.topic, {})
        feed = feeds.get(consumer.group)
        if feed is not None and consumer in feed.consumers:
            feed.consumers.remove(consumer)
            feed.give_back(consumer)
            if not feed.consumers:
                del feeds[consumer.group]
                if not feeds:
                    del self._feeds[consumer.topic]
            self._wake(consumer.topic)

    # What to do

    def wait_ms(self) -> int | None:
        """Until the next look, if nothing happens before; None if there is nothing to wait for."""
        is_waiting = self.machine.held or self._charged or any(feed.is_waiting for feeds in self._feeds.values() for feed in feeds.values())
        return LOOK_MS if is_waiting or any(process.lost_ms is not None for process in self.processes.values()) else None

    def look(self, now_ms: int, unix_ms: int) -> Due:
        due = Due()
        changed, self._changed = self._changed, {}
        if now_ms - self._looked_ms >= LOOK_MS:
            self._looked_ms = now_ms
            for process in [process for process in self.processes.values() if process.is_gone(now_ms)]:
                self._bury(process)
            due.charged = list(self._charged.values())
            due.undecided = self._ask(now_ms, unix_ms)
            changed = dict.fromkeys(self._feeds)
        for topic in changed:
            for feed in self._feeds.get(topic, {}).values():
                feed.deliver(unix_ms)
        return due

    def _bury(self, process: Process) -> None:
        """Its messages go to others. The one that each consumer got first is the one that it was probably at: if processes die of it, it
        becomes a dead letter."""
        del self.processes[process.id]
        for consumer in list(process.consumers):
            feed = self._feeds[consumer.topic][consumer.group]
            first = next(iter(consumer.has), None)
            if first is not None:
                del consumer.has[first], feed.holders[first]  # nobody gets it before the log has its failure
                failed = feed.group.failed.get(first)
                count = failed.failure_count if failed is not None else 0
                failure = Failure(first, count, -1, "the process that had it is gone")
                self._charged[feed.group, first] = Fail(consumer.topic, consumer.group, feed.generation, [failure])
            self._remove(process, consumer)
            consumer.send(GONE, [])  # if it was only silent, it begins anew

    def _ask(self, now_ms: int, unix_ms: int) -> list[Held]:
        """Those of which the coordinator knows the outcome; about the others a process is asked that has their database."""
        held_by_id = self.machine.held
        self._asked = {id: asked for id, asked in self._asked.items() if id in held_by_id}
        undecided: list[Held] = []
        for held in held_by_id.values():
            if len(undecided) >= ASKED_MAX:
                break
            count, next_ms = self._asked.get(held.id, (0, now_ms))
            if next_ms > now_ms or not self._is_left(held, now_ms, unix_ms):
                continue
            self._asked[held.id] = count + 1, now_ms + ASK_BACKOFF_MS.delay(count)
            if not held.decider:
                undecided.append(held)
                continue
            able = [process for process in self.processes.values() if held.decider in process.databases and process.lost_ms is None]
            if able:
                ask = able[count % len(able)].ask
                assert ask is not None, able
                ask(held)
        return undecided

    def _is_left(self, held: Held, now_ms: int, unix_ms: int) -> bool:
        """Whether its process will probably not tell the decision."""
        if held.due_ms <= unix_ms:
            return True
        if not held.decider:  # to ask the coordinator does no harm
            return unix_ms - held.held_ms >= LEFT_MS
        had_time = now_ms - self._began_ms >= SILENT_MS and unix_ms - held.held_ms >= LEFT_MS
        return had_time and held.worker not in self.processes
