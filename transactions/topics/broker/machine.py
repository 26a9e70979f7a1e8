"""Topics: a state machine on a replicated log.

Rules kept here, each with a test of what goes wrong without it:
- the messages of a transaction are invisible until it is committed (`hides_held`);
- a transaction's messages are published or dropped once, by the first decision that comes (`decides_once`);
- a message with the same id is published once (`sends_once`);
- what a group has not done is kept (`keeps_unfinished`), and a group that comes again goes on where it was (`keeps_position`);
- messages of a consumer that is gone go to others (`gives_back`), and those with the same key come one after the other (`keeps_order`):
  see delivery.py.

A command is the time at which the leader took it in, and a msgpack array of operations: see records.Operation. Each may be repeated.
Deliveries are not in the log: the leader makes them (delivery.py), and what becomes of them comes back as operations.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Protocol

from msgpack import Unpacker, packb, unpackb

from quorate.protocols.core import Entry, MemoryUse, StateMachine
from quorate.transactions.commands import Answer
from quorate.transactions.coordinator.machine import MALFORMED, STAMP, Refusal
from quorate.transactions.coordinator.outcomes import Outcomes
from quorate.transactions.records import State, is_gid
from quorate.transactions.topics.broker.topic import MESSAGE_BYTES, Group, Topic, cost
from quorate.transactions.topics.records import ADDING, BODY_BYTES_MAX, Failed, Held, Message, Operation, Query, gid_of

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
SLICE_ITEMS, SLICE_BYTES = 500, 65_536
"""Rows that one step of a snapshot writes or reads, and about how many bytes it writes."""
SNAPSHOT_VERSION = 1

ROW = (str, str, str, bytes)


class Rules:
    """What keeps messages right. Tests take one out at a time."""

    def hides_held(self) -> bool:
        return True

    def decides_once(self) -> bool:
        return True

    def sends_once(self) -> bool:
        return True

    def keeps_unfinished(self) -> bool:
        return True

    def keeps_position(self) -> bool:
        return True

    def gives_back(self) -> bool:
        return True

    def keeps_order(self) -> bool:
        return True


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

    def __init__(self, rules: Rules | None = None) -> None:
        self.rules = rules or Rules()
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
        self._operations: dict[int, tuple[list[type], Callable[..., tuple[object, ...]]]] = {
            Operation.SEND: ([list], self._send),
            Operation.HOLD: ([str, str, str, int, list], self._hold),
            Operation.DECIDE: ([str, bool], self._decide),
            Operation.JOIN: ([str, str], self._join),
            Operation.DONE: ([str, str, int, list], self._done),
            Operation.FAIL: ([str, str, int, list], self._fail),
            Operation.REPLAY: ([str, str, int], self._replay),
            Operation.REVIVE: ([str, str, list], self._revive),
            Operation.DROP: ([str, str, list], self._drop),
            Operation.FORGET: ([str, str], self._forget),
            Operation.KEEP: ([str, int, int, int], self._keep),
            Operation.PUBLISH: ([str, list], self._publish_now),
        }
        """The types of its arguments, and what carries it out."""

    # Commands

    def apply(self, entry: Entry) -> bytes:
        try:
            (now_ms,) = STAMP.unpack_from(entry.data)
            results = [self._carry_out(now_ms, operation) for operation in unpackb(entry.data[STAMP.size :])]
        except MALFORMED as problem:
            results = [(Answer.REFUSED, f"not a command of topics: {problem!r:.200}")]
        packed: bytes = packb(results)
        return packed

    def adds_data(self, command: bytes) -> bool:
        try:
            return any(each[0] in ADDING for each in unpackb(command[STAMP.size :]))
        except (*MALFORMED, LookupError):
            return True

    def memory_use(self) -> MemoryUse:
        """Outcomes and message ids are left out: their number is bounded, and nobody can delete them to get back under the quota."""
        consumed = sum(topic.consumed_bytes for topic in self.topics.values())
        return MemoryUse(self.bytes - consumed, consumed)

    def trimming(self, keep_bytes: int) -> list[object]:
        """Returns operations that drop the oldest consumed messages, the same fraction of each topic, and leave its retention as it is."""
        consumed = self.memory_use().history_bytes
        operations: list[object] = []
        for topic in self.topics.values() if consumed > keep_bytes else ():
            if dropped := min(topic.consumed_count - topic.consumed_count * keep_bytes // consumed, TRIMMED_AT_ONCE_MAX):
                lowered = (Operation.KEEP, topic.name, topic.kept_ms, len(topic.messages) - dropped, topic.kept_bytes)
                operations += [lowered] * -(-dropped // LISTED_MAX)
                operations.append((Operation.KEEP, topic.name, topic.kept_ms, topic.kept_count, topic.kept_bytes))
        return operations

    def _carry_out(self, now_ms: int, operation: object) -> tuple[object, ...]:
        try:
            if type(operation) is not list or not operation or operation[0] not in self._operations:
                raise Refusal(f"not an operation of topics: {operation!r:.100}")
            number, *arguments = operation
            types, carry_out = self._operations[number]
            if list(map(type, arguments)) != types:
                raise Refusal(f"the arguments of {Operation(number).name} are {', '.join(each.__name__ for each in types)}")
            return carry_out(now_ms, *arguments)
        except Refusal as refusal:
            return Answer.REFUSED, str(refusal)
        except MALFORMED as problem:
            return Answer.REFUSED, f"not an operation of topics: {problem!r:.200}"

    def _send(self, now_ms: int, rows: list[Any]) -> tuple[object, ...]:
        self._check_rows(rows)
        self._publish(now_ms, rows)
        return (Answer.OK,)

    def _hold(self, now_ms: int, id: str, worker: str, decider: str, lasts_ms: int, rows: list[Any]) -> tuple[object, ...]:
        _check_id(id)
        if id in self.held:
            return (Answer.OK,)  # a repetition
        if (state := self.outcomes.get(id)) is not None:
            return Answer.CLOSED, state
        if len(self.held) >= HELD_MAX:
            raise Refusal(f"messages of {HELD_MAX} transactions wait for their decision; `quorate transactions messages` shows for whom")
        self._check_rows(rows)
        if not self.rules.hides_held():
            self._publish(now_ms, rows)
        self.held[id] = held = Held(id, worker, decider, now_ms, now_ms + min(max(0, lasts_ms), LASTS_MS_MAX), tuple(map(tuple, rows)))
        self.bytes += _held_bytes(held)
        if self.listener is not None:
            self.listener.on_held()
        return (Answer.OK,)

    def _decide(self, now_ms: int, id: str, commit: bool) -> tuple[object, ...]:
        """The first decision counts. One to drop messages that are not here yet is remembered, so that they are refused when they come."""
        state = self.outcomes.get(id)
        if state is not None and self.rules.decides_once():
            return Answer.OK, state
        held = self.held.get(id)
        if held is None:
            _check_id(id)
            if commit:
                return (Answer.UNKNOWN,)
        elif self.rules.decides_once():
            del self.held[id]
            self.bytes -= _held_bytes(held)
        state = State.COMMITTED if commit else State.ROLLED_BACK
        self.outcomes.add(id, state, now_ms)
        if held is not None and commit:
            self._publish(now_ms, held.rows)
        return Answer.OK, state

    def _publish_now(self, now_ms: int, id: str, rows: list[Any]) -> tuple[object, ...]:
        _check_id(id)
        if (state := self.outcomes.get(id)) is not None:
            return Answer.OK, state
        self._check_rows(rows)
        self.outcomes.add(id, State.COMMITTED, now_ms)
        self._publish(now_ms, rows)
        return Answer.OK, State.COMMITTED

    def _publish(self, now_ms: int, rows: Iterable[Sequence[Any]]) -> None:
        """What was checked before: it cannot fail."""
        for name, id, key, body in rows:
            known = (name, id)
            if known in self.ids and self.rules.sends_once():
                continue
            self.ids[known] = now_ms
            topic = self.topics.get(name)
            if topic is None:
                topic = self.topics[name] = Topic(name)
            self.bytes += topic.publish(now_ms, id, key, body)
            self.bytes -= topic.trim(now_ms, TRIMMED_MAX, keeps_unfinished=self.rules.keeps_unfinished())
            self.published_count += 1
            if self.listener is not None:
                self.listener.on_published(topic)
        self._forget_ids(now_ms)

    def _forget_ids(self, now_ms: int) -> None:
        """Two for one: see Outcomes."""
        for known, published_ms in list(islice(self.ids.items(), 2)):
            if len(self.ids) <= IDS_MAX and published_ms > now_ms - IDS_MS:
                return
            del self.ids[known]

    def _join(self, now_ms: int, name: str, group_name: str) -> tuple[object, ...]:
        _check_name(name, "topic")
        _check_name(group_name, "group")
        self._check_topics([name])
        topic = self.topics.setdefault(name, Topic(name))
        if group_name not in topic.groups or not self.rules.keeps_position():
            if len(topic.groups) >= GROUPS_MAX:
                raise Refusal(f"topic {name!r} has {GROUPS_MAX} groups, the most there may be")
            topic.groups[group_name] = Group(topic.first)
        return Answer.OK, topic.groups[group_name].position

    def _done(self, now_ms: int, name: str, group_name: str, generation: int, sequences: list[int]) -> tuple[object, ...]:
        topic, group = self._group(name, group_name)
        if generation == group.generation:
            for sequence in sequences:
                if type(sequence) is int and sequence < topic.next:
                    self.bytes -= group.done(sequence)
            if self.listener is not None:
                self.listener.on_settled(topic, group, sequences)
        return (Answer.OK,)

    def _fail(self, now_ms: int, name: str, group_name: str, generation: int, rows: list[Any]) -> tuple[object, ...]:
        topic, group = self._group(name, group_name)
        for row in rows:
            _check(row, (int, int, int, str))
        if generation == group.generation:
            for sequence, before, delay_ms, error in rows:
                self.bytes += topic.fail(now_ms, group, sequence, before, delay_ms, error)
            if self.listener is not None:
                self.listener.on_settled(topic, group, [row[0] for row in rows])
        return (Answer.OK,)

    def _replay(self, now_ms: int, name: str, group_name: str, sequence: int) -> tuple[object, ...]:
        topic, group = self._group(name, group_name)
        self.bytes -= topic.replay(group, sequence)
        self._reset(topic, group)
        return Answer.OK, group.position

    def _revive(self, now_ms: int, name: str, group_name: str, sequences: list[int]) -> tuple[object, ...]:
        topic, group = self._group(name, group_name)
        count = topic.revive(now_ms, group, sequences)
        self._reset(topic, group)
        return Answer.OK, count

    def _drop(self, now_ms: int, name: str, group_name: str, sequences: list[int]) -> tuple[object, ...]:
        topic, group = self._group(name, group_name)
        before = len(group.dead)
        self.bytes -= topic.drop(group, sequences)
        return Answer.OK, before - len(group.dead)

    def _forget(self, now_ms: int, name: str, group_name: str) -> tuple[object, ...]:
        if not group_name:
            topic = self.topics.get(name)
            if topic is not None and topic.groups:
                raise Refusal(f"topic {name!r} has groups: {', '.join(topic.groups)}; remove these first")
            if topic is not None:
                self.bytes -= self.topics.pop(name).bytes
            return (Answer.OK,)
        topic, group = self._group(name, group_name)
        del topic.groups[group_name]
        self.bytes -= sum(cost(letter.message) for letters in (group.failed, group.dead) for letter in letters.values())
        self._reset(topic, group)
        return (Answer.OK,)

    def _keep(self, now_ms: int, name: str, kept_ms: int, kept_count: int, kept_bytes: int) -> tuple[object, ...]:
        if min(kept_ms, kept_count, kept_bytes) < 0:
            raise Refusal("what is kept is not less than nothing")
        topic = self._topic(name)
        topic.kept_ms, topic.kept_count, topic.kept_bytes = kept_ms, kept_count, kept_bytes
        self.bytes -= topic.trim(now_ms, LISTED_MAX)
        return (Answer.OK,)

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

    def _check_rows(self, rows: list[Any]) -> None:
        """Before any is taken: all, or none."""
        size = 0
        if len(rows) > HELD_ROWS_MAX:
            raise Refusal(f"more than {HELD_ROWS_MAX} messages at once; send them in parts")
        for row in rows:
            _check(row, ROW)
            name, id, key, body = row
            _check_name(name, "topic")
            _check_name(id, "id")
            if len(body) > BODY_BYTES_MAX or len(key) > BODY_BYTES_MAX:
                raise Refusal(f"a message of {len(body)} bytes; at most {BODY_BYTES_MAX}. Store the data, and send its key")
            size += MESSAGE_BYTES + len(id) + len(key) + len(body)
        if self.bytes + size > BYTES_MAX:
            raise Refusal(self._full({row[0] for row in rows}))
        self._check_topics(row[0] for row in rows)

    def _check_topics(self, names: Iterable[str]) -> None:
        if len(self.topics) + len({name for name in names if name not in self.topics}) > TOPICS_MAX:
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
        packed: bytes = packb(self._query(unpackb(query)))
        return packed

    def _query(self, query: object) -> tuple[object, ...]:
        match query:
            case [Query.OUTCOME, str(id)]:
                if id in self.held:
                    return Answer.OK, State.ACTIVE
                if (state := self.outcomes.get(id)) is not None:
                    return Answer.OK, state
                is_forgotten = is_gid(gid_of(id)) and self.outcomes.may_have_forgotten(id)
                return (Answer.FORGOTTEN if is_forgotten else Answer.UNKNOWN,)
            case [Query.SURVEY, int(limit)]:
                topics = [_topic_row(topic) for topic in islice(self.topics.values(), TOPICS_MAX)]
                held = [(*each[:5], [row[0] for row in each.rows[:10]]) for each in islice(self.held.values(), min(limit, LISTED_MAX))]
                return Answer.OK, topics, len(self.held), held, self.bytes
            case [Query.DEAD, str(name), str(group_name), int(after), int(limit)]:
                topic = self.topics.get(name)
                group = topic.groups.get(group_name) if topic is not None else None
                letters = group.dead if group is not None else {}
                return Answer.OK, [letters[each] for each in sorted(letters) if each > after][: min(limit, SLICE_ITEMS)]
            case [Query.FIND, str(name), int(time_ms)]:
                topic = self.topics.get(name)
                return (Answer.OK, topic.find(time_ms)) if topic is not None else (Answer.UNKNOWN,)
            case _:
                return Answer.REFUSED, "not a query of topics"

    # Snapshots

    def freeze(self) -> Callable[[], Iterator[bytes]]:
        topics = [topic.copy() for topic in self.topics.values()]
        held, outcomes, ids = list(self.held.values()), self.outcomes.copy(), self.ids.copy()

        def encode() -> Iterator[bytes]:
            yield packb((SNAPSHOT_VERSION, len(topics), len(held), outcomes.forgotten_ms, len(outcomes), len(ids)))
            for topic in topics:
                keeps = topic.kept_ms, topic.kept_count, topic.kept_bytes
                yield packb((topic.name, topic.first, topic.next, *keeps, len(topic.groups)))
                yield from _sliced(topic.messages.values())
                for name, group in topic.groups.items():
                    counts = len(group.settled), len(group.failed), len(group.dead)
                    yield packb((name, group.position, group.generation, *counts))
                    for rows in sorted(group.settled), group.failed.values(), group.dead.values():
                        yield from _sliced(rows)
            yield from _sliced(held)
            yield from outcomes.encode(SLICE_ITEMS)
            yield from _sliced((*known, published_ms) for known, published_ms in ids.items())

        return encode

    def restore(self, chunks: Iterable[bytes]) -> Generator[None, None, None]:
        stream = _values(chunks)
        version, topic_count, held_count, forgotten_ms, outcome_count, id_count = next(stream)
        if version != SNAPSHOT_VERSION:
            raise ValueError(f"a snapshot of topics in format {version}; this release reads {SNAPSHOT_VERSION}")
        topics: dict[str, Topic] = {}
        size = 0
        for _ in range(topic_count):
            name, first, after, kept_ms, kept_count, kept_bytes, group_count = next(stream)
            topic = topics[name] = Topic(name, first)
            topic.next, topic.kept_ms, topic.kept_count, topic.kept_bytes = after, kept_ms, kept_count, kept_bytes
            for row in (yield from _rows(stream, after - first)):
                message = Message(*row)
                topic.messages[message.sequence] = message
                topic.bytes += cost(message)
            size += topic.bytes
            for _ in range(group_count):
                group_name, position, generation, settled_count, failed_count, dead_count = next(stream)
                group = topic.groups[group_name] = Group(position, generation)
                group.settled.update((yield from _rows(stream, settled_count)))
                for letters, count in ((group.failed, failed_count), (group.dead, dead_count)):
                    for fields, *others in (yield from _rows(stream, count)):
                        letters[fields[0]] = Failed(Message(*fields), *others)
                        size += cost(letters[fields[0]].message)
        held = {}
        for id, worker, decider, held_ms, due_ms, rows in (yield from _rows(stream, held_count)):
            held[id] = Held(id, worker, decider, held_ms, due_ms, tuple(map(tuple, rows)))
            size += _held_bytes(held[id])
        outcomes = Outcomes(forgotten_ms)
        while len(outcomes) < outcome_count:
            outcomes.extend(next(stream))
            yield
        ids = {(name, id): published_ms for name, id, published_ms in (yield from _rows(stream, id_count))}
        self.topics, self.held, self.outcomes, self.ids, self.bytes = topics, held, outcomes, ids, size


def _held_bytes(held: Held) -> int:
    return sum(MESSAGE_BYTES + len(id) + len(key) + len(body) for _, id, key, body in held.rows)


def _topic_row(topic: Topic) -> tuple[object, ...]:
    """What a survey tells of it: name, messages, bytes, the next sequence number, and of each group what it has not done."""
    groups = []
    for name, group in topic.groups.items():
        first = topic.messages.get(group.position)
        ages = [letter.message.published_ms for letter in islice(group.failed.values(), 1)]
        oldest_ms = min([first.published_ms, *ages] if first is not None else ages, default=0)
        groups.append((name, group.position, group.backlog(topic.next), len(group.failed), len(group.dead), oldest_ms))
    return topic.name, len(topic.messages), topic.bytes, topic.next, groups


def _check(row: object, types: Sequence[type]) -> None:
    if type(row) is not list or tuple(map(type, row)) != types:
        raise Refusal(f"not a row of {', '.join(each.__name__ for each in types)}: {row!r:.100}")


def _check_id(id: str) -> None:
    if not is_gid(gid_of(id)) or len(id) > NAME_LENGTH_MAX:
        raise Refusal(f"not the id of a transaction: {id!r:.110}")


def _check_name(name: str, what: str) -> None:
    if not 1 <= len(name) <= NAME_LENGTH_MAX:
        raise Refusal(f"{what}: 1 to {NAME_LENGTH_MAX} characters, not {name!r:.110}")


def _sliced(rows: Iterable[object]) -> Iterator[bytes]:
    """One after the other, for `_rows`."""
    some, size = [], 0
    for row in rows:
        packed: bytes = packb(row)
        some.append(packed)
        size += len(packed)
        if size >= SLICE_BYTES or len(some) >= SLICE_ITEMS:
            yield b"".join(some)
            some, size = [], 0
    yield b"".join(some)


def _rows(stream: Iterator[Any], count: int) -> Generator[None, None, list[Any]]:
    found: list[Any] = []
    while len(found) < count:
        found += islice(stream, min(SLICE_ITEMS, count - len(found)))
        yield
    return found


def _values(chunks: Iterable[bytes]) -> Iterator[Any]:
    unpacker = Unpacker(use_list=True, max_buffer_size=0)
    for chunk in chunks:
        unpacker.feed(chunk)
        yield from unpacker
    raise ValueError("the snapshot of topics is cut")
