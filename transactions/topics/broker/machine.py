"""Topics: a state machine on a replicated log.

The safeguards, each with the method that holds it. A test removes each one and finds what goes wrong:
- the messages of a transaction are invisible until it is committed (`_hide`);
- a transaction's messages are published or dropped once, by the first decision that comes (`_earlier_decision`);
- a message with the same id is published once (`_is_duplicate`);
- what a group has not consumed is kept (`Topic._is_unconsumed`), and a group that joins again keeps its position (`_is_new_group`);
- in delivery.py, the messages of a consumer that is gone go to others (`Feed._redeliver`), and those with the same key come one after the
  other (`Feed._take_key`).

A command is the time at which the leader took it in, and a msgpack array of operations: see topics/operations.py.
Deliveries are not in the log: the leader makes them (delivery.py), and what becomes of them comes back as operations.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Protocol

from msgpack import packb, unpackb

from quorate.protocols.core import Entry, MemoryUse, StateMachine
from quorate.transactions.coordinator.outcomes import Outcomes
from quorate.transactions.encoding import (
    MALFORMED,
    STAMP,
    Done,
    Forgotten,
    Item,
    Refusal,
    Rejected,
    Unknown,
    by_tag,
    read_query,
    row_reader,
)
from quorate.transactions.records import ACTIVE, COMMITTED, ROLLED_BACK, State, is_gid, pack
from quorate.transactions.topics import operations
from quorate.transactions.topics.broker import snapshot
from quorate.transactions.topics.broker.topic import Group, Topic, cost
from quorate.transactions.topics.operations import ADDING, AlreadyDecided, AnyOperation, AnyQuery, Changed, Decision, Keep, Position
from quorate.transactions.topics.records import BODY_BYTES_MAX, Failure, GroupState, Held, NewMessage, TopicState, Waiting, gid_of

BYTES_MAX = 256 << 20
"""In memory on every node, for all topics: messages, those that wait for their transaction, and dead letters."""
HELD_MAX = 100_000
"""Transactions whose messages wait for their decision."""
HELD_ROWS_MAX = 1_000
"""Messages of one transaction."""
LASTS_MS_MAX = 40 * 24 * 3_600_000
"""Longer than any transaction."""
TOPICS_MAX, GROUPS_MAX = 1_000, 100
"""Groups of one topic."""
NAME_LENGTH_MAX = 100
IDS_MS, IDS_MAX = 3_600_000, 200_000
"""How long the id of a message is remembered, and how many are at most: some 40 MB."""
TRIMMED_MAX = 4
"""Old messages that one new message removes: so their number falls again, without a step that takes long."""
TRIMMED_AT_ONCE_MAX = 20_000
"""Messages of one topic that one command drops for the storage quota."""
LISTED_MAX = 1_000
DEAD_LISTED_MAX = 500
"""Dead letters in one result, which has their bodies."""

_OPERATIONS: Mapping[int, type[AnyOperation]] = by_tag(AnyOperation)
_QUERIES: Mapping[int, type[AnyQuery]] = by_tag(AnyQuery)
_read_message = row_reader(NewMessage)
_read_failure = row_reader(Failure)


class Listener(Protocol):
    """The leader, which delivers messages: it is told what changes while commands are applied."""

    def on_published(self, topic: Topic) -> None: ...

    def on_settled(self, topic: Topic, group: Group, sequences: Sequence[int]) -> None:
        """Done, failed or dropped."""

    def on_reset(self, topic: Topic, group: Group) -> None:
        """Look at the whole group anew."""

    def on_held(self) -> None: ...


class TopicsMachine(StateMachine):
    """Topics by name, and the messages that wait for their transactions."""

    def __init__(self) -> None:
        self.topics: dict[str, Topic] = {}
        self.held: dict[str, Held] = {}
        """By id."""
        self.outcomes = Outcomes()
        """Of transactions whose messages were published or dropped."""
        self.ids: dict[tuple[str, str], int] = {}
        """Topic and id of messages, and when they were published."""
        self.bytes = 0
        self.listener: Listener | None = None
        """Set by the leader."""
        self.published_count = 0
        """Since this replica started."""

    # Commands

    def apply(self, entry: Entry) -> bytes:
        try:
            (now_ms,) = STAMP.unpack_from(entry.data)
            results = [self._apply_one(now_ms, operation) for operation in unpackb(entry.data[STAMP.size :])]
        except MALFORMED as problem:
            results = [Rejected(f"not a command of topics: {problem!r:.200}").row]
        return pack(results)

    def adds_data(self, command: bytes) -> bool:
        try:
            return any(each[0] in ADDING for each in unpackb(command[STAMP.size :]))
        except (*MALFORMED, LookupError):
            return True

    def memory_use(self) -> MemoryUse:
        """Outcomes and message ids are left out: their number is bounded, and nobody can delete them to get back under the quota."""
        consumed = sum(topic.consumed_bytes for topic in self.topics.values())
        return MemoryUse(self.bytes - consumed, consumed)

    def trimming(self, keep_bytes: int) -> list[Keep]:
        """Returns operations that drop the oldest consumed messages, the same fraction of each topic, and leave its retention as it is."""
        consumed = self.memory_use().history_bytes
        changes: list[Keep] = []
        for topic in self.topics.values() if consumed > keep_bytes else ():
            if dropped := min(topic.consumed_count - topic.consumed_count * keep_bytes // consumed, TRIMMED_AT_ONCE_MAX):
                lowered = Keep(topic.name, topic.kept_ms, len(topic.messages) - dropped, topic.kept_bytes)
                changes += [lowered] * -(-dropped // LISTED_MAX)
                changes.append(Keep(topic.name, topic.kept_ms, topic.kept_count, topic.kept_bytes))
        return changes

    def _apply_one(self, now_ms: int, row: object) -> tuple[object, ...]:
        try:
            if type(row) is not list or not row or row[0] not in _OPERATIONS:
                raise Refusal(f"not an operation of topics: {row!r:.100}")
            return self._carry_out(now_ms, _OPERATIONS[row[0]].checked(row[1:]))
        except Refusal as refusal:
            return Rejected(str(refusal)).row
        except MALFORMED as problem:
            return Rejected(f"not an operation of topics: {problem!r:.200}").row

    def _carry_out(self, now_ms: int, operation: AnyOperation) -> tuple[object, ...]:
        match operation:
            case operations.Send():
                return operation.reply(self._send(now_ms, operation))
            case operations.Acknowledge():
                return operation.reply(self._acknowledge(operation))
            case operations.Hold():
                return operation.reply(self._hold(now_ms, operation))
            case operations.Decide():
                return operation.reply(self._decide(now_ms, operation))
            case operations.Publish():
                return operation.reply(self._publish_now(now_ms, operation))
            case operations.Fail():
                return operation.reply(self._fail(now_ms, operation))
            case operations.Join():
                return operation.reply(self._join(operation))
            case operations.Replay():
                return operation.reply(self._replay(operation))
            case operations.Revive():
                return operation.reply(self._revive(now_ms, operation))
            case operations.Drop():
                return operation.reply(self._drop(operation))
            case operations.Forget():
                return operation.reply(self._forget(operation))
            case operations.Keep():
                return operation.reply(self._keep(now_ms, operation))

    # Publishing

    def _send(self, now_ms: int, operation: operations.Send) -> Done:
        self._publish(now_ms, self._checked_messages(operation.messages))
        return Done()

    def _hold(self, now_ms: int, operation: operations.Hold) -> Done | AlreadyDecided:
        _check_id(operation.id)
        if operation.id in self.held:
            return Done()  # a repetition
        if (state := self.outcomes.get(operation.id)) is not None:
            return AlreadyDecided(state)
        if len(self.held) >= HELD_MAX:
            raise Refusal(f"messages of {HELD_MAX} transactions wait for their decision; `quorate transactions messages` shows for whom")
        due_ms = now_ms + min(max(0, operation.lasts_ms), LASTS_MS_MAX)
        self._hide(Held(operation.id, operation.worker, operation.decider, now_ms, due_ms, self._checked_messages(operation.messages)))
        if self.listener is not None:
            self.listener.on_held()
        return Done()

    def _hide(self, held: Held) -> None:
        self.held[held.id] = held
        self.bytes += sum(map(cost, held.messages))

    def _decide(self, now_ms: int, operation: operations.Decide) -> Decision | Unknown:
        """The first decision counts. One to drop messages that are not here yet is remembered, so that they are refused when they come."""
        if (state := self._earlier_decision(operation.id)) is not None:
            return Decision(state)
        held = self.held.pop(operation.id, None)
        if held is None:
            _check_id(operation.id)
            if operation.commit:
                return Unknown()
        else:
            self.bytes -= sum(map(cost, held.messages))
        state = COMMITTED if operation.commit else ROLLED_BACK
        self.outcomes.add(operation.id, state, now_ms)
        if held is not None and operation.commit:
            self._publish(now_ms, held.messages)
        return Decision(state)

    def _earlier_decision(self, id: str) -> State | None:
        return self.outcomes.get(id)

    def _publish_now(self, now_ms: int, operation: operations.Publish) -> Decision:
        _check_id(operation.id)
        if (state := self._earlier_decision(operation.id)) is not None:
            return Decision(state)
        messages = self._checked_messages(operation.messages)
        self.outcomes.add(operation.id, COMMITTED, now_ms)
        self._publish(now_ms, messages)
        return Decision(COMMITTED)

    def _publish(self, now_ms: int, messages: Iterable[NewMessage]) -> None:
        """Makes messages visible. They were checked before, so this cannot fail."""
        for name, id, key, body in messages:
            if self._is_duplicate(name, id):
                continue
            self.ids[name, id] = now_ms
            topic = self.topics.get(name)
            if topic is None:
                topic = self.topics[name] = Topic(name)
            self.bytes += topic.publish(now_ms, id, key, body)
            self.bytes -= topic.trim(now_ms, TRIMMED_MAX)
            self.published_count += 1
            if self.listener is not None:
                self.listener.on_published(topic)
        self._forget_ids(now_ms)

    def _is_duplicate(self, topic: str, id: str) -> bool:
        return (topic, id) in self.ids

    def _forget_ids(self, now_ms: int) -> None:
        """Forgets up to two old ids for each publication, so that their number falls again after a busy hour."""
        expired: list[tuple[str, str]] = []
        for known, published_ms in self.ids.items():
            if len(expired) == 2 or (len(self.ids) - len(expired) <= IDS_MAX and published_ms > now_ms - IDS_MS):
                break
            expired.append(known)
        for known in expired:
            del self.ids[known]

    # Consuming

    def _join(self, operation: operations.Join) -> Position:
        _check_name(operation.topic, "topic")
        _check_name(operation.group, "group")
        self._check_topics({operation.topic})
        topic = self.topics.setdefault(operation.topic, Topic(operation.topic))
        if self._is_new_group(topic, operation.group):
            if len(topic.groups) >= GROUPS_MAX:
                raise Refusal(f"topic {topic.name!r} has {GROUPS_MAX} groups, the most there may be")
            topic.groups[operation.group] = Group(topic.first)
        return Position(topic.groups[operation.group].position)

    def _is_new_group(self, topic: Topic, name: str) -> bool:
        return name not in topic.groups

    def _acknowledge(self, operation: operations.Acknowledge) -> Done:
        topic, group = self._group(operation.topic, operation.group)
        if operation.generation == group.generation:
            for sequence in operation.sequences:
                if type(sequence) is int and sequence < topic.next:
                    self.bytes -= group.done(sequence)
            if self.listener is not None:
                self.listener.on_settled(topic, group, operation.sequences)
        return Done()

    def _fail(self, now_ms: int, operation: operations.Fail) -> Done:
        topic, group = self._group(operation.topic, operation.group)
        failures = list(map(_read_failure, operation.failures))
        if operation.generation == group.generation:
            for failure in failures:
                self.bytes += topic.fail(now_ms, group, failure)
            if self.listener is not None:
                self.listener.on_settled(topic, group, [failure.sequence for failure in failures])
        return Done()

    # Administration

    def _replay(self, operation: operations.Replay) -> Position:
        topic, group = self._group(operation.topic, operation.group)
        self.bytes -= topic.replay(group, operation.sequence)
        self._reset(topic, group)
        return Position(group.position)

    def _revive(self, now_ms: int, operation: operations.Revive) -> Changed:
        topic, group = self._group(operation.topic, operation.group)
        count = topic.revive(now_ms, group, operation.sequences)
        self._reset(topic, group)
        return Changed(count)

    def _drop(self, operation: operations.Drop) -> Changed:
        topic, group = self._group(operation.topic, operation.group)
        before = len(group.dead)
        self.bytes -= topic.drop(group, operation.sequences)
        return Changed(before - len(group.dead))

    def _forget(self, operation: operations.Forget) -> Done:
        if operation.group:
            topic, group = self._group(operation.topic, operation.group)
            del topic.groups[operation.group]
            self.bytes -= group.letter_bytes
            self._reset(topic, group)
        elif (found := self.topics.get(operation.topic)) is not None:
            if found.groups:
                raise Refusal(f"topic {found.name!r} has groups: {', '.join(found.groups)}; remove these first")
            self.bytes -= self.topics.pop(found.name).bytes
        return Done()

    def _keep(self, now_ms: int, operation: Keep) -> Done:
        if min(operation.kept_ms, operation.kept_count, operation.kept_bytes) < 0:
            raise Refusal("what is kept is not less than nothing")
        topic = self._topic(operation.topic)
        topic.kept_ms, topic.kept_count, topic.kept_bytes = operation.kept_ms, operation.kept_count, operation.kept_bytes
        self.bytes -= topic.trim(now_ms, LISTED_MAX)
        return Done()

    def _reset(self, topic: Topic, group: Group) -> None:
        if self.listener is not None:
            self.listener.on_reset(topic, group)

    # Checks

    def _topic(self, name: str) -> Topic:
        topic = self.topics.get(name)
        if topic is None:
            raise Refusal(f"there is no topic {name!r:.110}; `quorate transactions messages` lists them")
        return topic

    def _group(self, name: str, group_name: str) -> tuple[Topic, Group]:
        topic = self._topic(name)
        group = topic.groups.get(group_name)
        if group is None:
            raise Refusal(f"topic {name!r} has no group {group_name!r:.110}; there are: {', '.join(topic.groups) or 'none'}")
        return topic, group

    def _checked_messages(self, rows: Sequence[Item[NewMessage]]) -> tuple[NewMessage, ...]:
        """Checks all messages before any is stored, so that an operation stores all or none."""
        if len(rows) > HELD_ROWS_MAX:
            raise Refusal(f"more than {HELD_ROWS_MAX} messages at once; send them in parts")
        messages, size = [], 0
        for row in rows:
            message = _read_message(row)
            _check_name(message.topic, "topic")
            _check_name(message.id, "id")
            if len(message.body) > BODY_BYTES_MAX or len(message.key) > BODY_BYTES_MAX:
                raise Refusal(f"a message of {len(message.body)} bytes; at most {BODY_BYTES_MAX}. Store the data, and send its key")
            messages.append(message)
            size += cost(message)
        if self.bytes + size > BYTES_MAX:
            raise Refusal(self._full({message.topic for message in messages}))
        if len(self.topics) + len(messages) > TOPICS_MAX:
            self._check_topics({message.topic for message in messages})
        return tuple(messages)

    def _check_topics(self, names: set[str]) -> None:
        if len(self.topics) + len(names.difference(self.topics)) > TOPICS_MAX:
            raise Refusal(f"there are {TOPICS_MAX} topics, the most there may be")

    def _full(self, named: set[str]) -> str:
        """Names the largest topic only if the request has named it: the sender may have no right to know of others."""
        topic = max(self.topics.values(), key=lambda topic: topic.bytes)
        if topic.name not in named:
            return f"the topics are full, with {BYTES_MAX >> 20} MiB; `quorate transactions messages` shows the largest. Nothing was sent"
        slowest = min(topic.groups.items(), key=lambda item: item[1].position, default=None)
        why = f"waits for group {slowest[0]!r}" if slowest is not None else "has no group that consumes it"
        return f"the topics are full, with {BYTES_MAX >> 20} MiB: most is in {topic.name!r}, which {why}. Nothing was sent"

    # Queries

    def query(self, query: bytes) -> bytes:
        return packb(self._answer(read_query(_QUERIES, unpackb(query))))

    def _answer(self, query: AnyQuery | None) -> tuple[object, ...]:
        match query:
            case operations.GetOutcome():
                if (state := ACTIVE if query.id in self.held else self.outcomes.get(query.id)) is not None:
                    return query.reply(Decision(state))
                return query.reply(Forgotten() if is_gid(gid_of(query.id)) and self.outcomes.may_have_forgotten(query.id) else Unknown())
            case operations.GetOverview():
                topics = [_summary(topic) for topic in islice(self.topics.values(), TOPICS_MAX)]
                held = [_waiting(each) for each in islice(self.held.values(), min(query.limit, LISTED_MAX))]
                return query.reply(operations.Overview(topics, len(self.held), held, self.bytes))
            case operations.ListDead():
                topic = self.topics.get(query.topic)
                group = topic.groups.get(query.group) if topic is not None else None
                dead = group.dead if group is not None else {}
                letters = [dead[sequence] for sequence in sorted(dead) if sequence > query.after]
                return query.reply(operations.DeadLetters(letters[: min(query.limit, DEAD_LISTED_MAX)]))
            case operations.Find():
                topic = self.topics.get(query.topic)
                return query.reply(Position(topic.find(query.time_ms)) if topic is not None else Unknown())
            case None:
                return Rejected("not a query of topics").row

    # Snapshots

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        topics = {name: topic.copy() for name, topic in self.topics.items()}
        return snapshot.Snapshot(topics, self.held.copy(), self.outcomes.copy(), self.ids.copy()).encode

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, None]:
        read, self.bytes = yield from snapshot.decode(chunks)
        self.topics, self.held, self.outcomes, self.ids = read.topics, read.held, read.outcomes, read.ids


def _waiting(held: Held) -> Waiting:
    return Waiting(held.id, held.worker, held.decider, held.held_ms, held.due_ms, [message.topic for message in held.messages[:10]])


def _summary(topic: Topic) -> TopicState:
    groups = []
    for name, group in topic.groups.items():
        first = topic.messages.get(group.position)
        ages = [letter.message.published_ms for letter in islice(group.failed.values(), 1)]
        oldest_ms = min([first.published_ms, *ages] if first is not None else ages, default=0)
        groups.append(GroupState(name, group.position, group.backlog(topic.next), len(group.failed), len(group.dead), oldest_ms))
    return TopicState(topic.name, len(topic.messages), topic.bytes, topic.next, tuple(groups))


def _check_id(id: str) -> None:
    if not is_gid(gid_of(id)) or len(id) > NAME_LENGTH_MAX:
        raise Refusal(f"not the id of a transaction: {id!r:.110}")


def _check_name(name: str, what: str) -> None:
    if not 1 <= len(name) <= NAME_LENGTH_MAX:
        raise Refusal(f"{what}: 1 to {NAME_LENGTH_MAX} characters, not {name!r:.110}")
