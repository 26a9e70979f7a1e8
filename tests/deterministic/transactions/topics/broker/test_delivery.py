"""Message delivery in virtual time, while consumers fail, hang, die and return, and the leader changes."""

from collections import Counter
from random import Random

import pytest
from msgpack import packb

from quorate.transactions.model.topics.operations import Operation
from quorate.transactions.model.topics.records import FAILURES_MAX, GONE, HeldMessages, Message
from quorate.transactions.node.broker import delivery as delivering
from quorate.transactions.node.broker.delivery import (
    HEARTBEAT_TIMEOUT_MS,
    RECONNECT_TIMEOUT_MS,
    SCAN_INTERVAL_MS,
    Consumer,
    Delivery,
    Feed,
    Process,
)
from tests.support.transactions.topics.topic_log import GROUP, TOPIC, Log, gid, row

SEEDS = range(100)
MESSAGES = 40


class Program:
    """A process that consumes."""

    def __init__(self, world: World, id: str) -> None:
        self.id = id
        self.world = world
        self.has: dict[int, tuple[Message, int]] = {}
        self.generation = 0
        self.process: Process | None = None
        self.consumer: Consumer | None = None

    def subscribe(self, window: int = 3) -> None:
        delivery = self.world.delivery
        self.process = delivery.on_process(self.id, self.world.log.now_ms)
        self.consumer = Consumer(self.id, TOPIC, GROUP, 1, window, self.receive)
        delivery.on_consumer(self.process, self.consumer, list(self.has), self.generation)

    def receive(self, generation: int, messages: list[tuple[Message, int]]) -> None:
        if generation == GONE:
            self.process = None
            return
        self.generation = generation
        for message, failures in messages:
            self.world.on_delivered(self, message)
            self.has[message.sequence] = message, failures

    def answer(self, *, done: bool) -> None:
        sequence, (message, failures) = next(iter(self.has.items()))
        del self.has[sequence]
        if done:
            self.world.on_done(message)
            self.world.log.write(Operation.DONE, TOPIC, GROUP, self.generation, [sequence])
        else:
            self.world.log.write(Operation.FAIL, TOPIC, GROUP, self.generation, [(sequence, failures, -1, "no")])


class World:
    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.log = Log()
        self.done: Counter[str] = Counter()
        self.order: dict[str, list[str]] = {}
        """The first completions, by key."""
        self.log.write(Operation.JOIN, TOPIC, GROUP)
        self.lead()
        self.programs = [Program(self, f"w{number}") for number in range(3)]
        for program in self.programs:
            program.subscribe()

    def lead(self) -> None:
        """Switches to a new leader, which knows only the log."""
        self.delivery = self.log.machine.listener = Delivery(self.log.machine, self.log.now_ms, lambda: None)

    def on_delivered(self, program: Program, message: Message) -> None:
        others = [each for each in self.programs if each is not program and each.process is not None]
        if message.key:
            in_hand = [had for each in others for had, _ in each.has.values()]
            assert message.key not in [had.key for had in in_hand], f"{message} overtakes another with its key"

    def on_done(self, message: Message) -> None:
        self.done[message.id] += 1
        if message.key and self.done[message.id] == 1:
            self.order.setdefault(message.key, []).append(message.id)

    def scan(self) -> None:
        due = self.delivery.scan(self.log.now_ms, self.log.now_ms)
        for each in due.charged:
            self.log.write(*each.row)

    def step(self, kinds: tuple[str, ...]) -> None:
        program = self.rng.choice(self.programs)
        match self.rng.choice(kinds):
            case "die" if program.process is not None and program.consumer is not None:
                self.delivery.on_lost(program.process, self.log.now_ms)
                self.programs[self.programs.index(program)] = Program(self, f"{program.id}'")
            case "leave" if program.process is not None and program.consumer is not None:
                self.delivery.on_left(program.process, program.consumer)
                program.process = None
                program.has.clear()
            case _ if program.process is None:
                program.subscribe()
            case "done" if program.has:
                program.answer(done=True)
            case "fail" if program.has:
                program.answer(done=False)
        for each in self.programs:
            self.delivery.on_heartbeat(each.id, self.log.now_ms)
        self.log.now_ms += self.rng.choice((1, 50, 300))
        self.scan()

    def run(self) -> None:
        for number in range(MESSAGES):
            self.log.write(Operation.SEND, [row(f"m{number}", key=self.rng.choice(("", "a", "b")))])
            self.step(("done", "done", "fail", "die", "leave"))
        for _ in range(3_000):
            self.step(("done",))
        self.check()

    def check(self) -> None:
        group = self.log.machine.topics[TOPIC].groups[GROUP]
        assert 0 == group.backlog(self.log.machine.topics[TOPIC].next), f"left: {group.position}, {group.failed}"
        assert MESSAGES == len(self.done)
        for key, ids in self.order.items():
            assert ids == sorted(ids, key=lambda id: int(id[1:])), f"{key}: {ids}"


@pytest.mark.parametrize("seed", SEEDS)
def test_every_message_is_consumed_in_key_order_despite_crashes(seed: int) -> None:
    World(seed).run()


ABLATIONS = {"gives_back": (Feed, "_redeliver", lambda *_: None), "keeps_order": (Feed, "_take_key", lambda *_: True)}
"""For each rule, the method that holds it and a replacement that breaks it."""


@pytest.mark.parametrize("rule", ABLATIONS)
def test_removing_any_rule_causes_a_violation(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*ABLATIONS[rule])
    caught = 0
    for seed in range(20):
        try:
            World(seed).run()
        except AssertionError:
            caught += 1

    assert caught > 0


def test_a_new_leader_lets_consumers_keep_their_messages() -> None:
    world = World(0)
    for number in range(6):
        world.log.write(Operation.SEND, [row(f"m{number}")])
    world.scan()
    had = [set(program.has) for program in world.programs]

    world.lead()
    for program in world.programs:
        program.subscribe()
    world.scan()

    assert had == [set(program.has) for program in world.programs]


def test_a_message_that_crashes_consumers_becomes_a_dead_letter_and_its_neighbours_do_not() -> None:
    world = World(0)
    world.programs = [Program(world, "w0")]
    world.lead()
    for number in range(3):
        world.log.write(Operation.SEND, [row(f"m{number}")])
    group = world.log.machine.topics[TOPIC].groups[GROUP]

    while not group.dead:
        program = Program(world, f"w{world.log.index}")
        world.programs = [program]
        program.subscribe(window=1)
        while 1 not in program.has:
            if program.has:
                program.answer(done=True)
            world.log.now_ms += 1_000
            assert program.process is not None and world.delivery.on_heartbeat(program.id, world.log.now_ms)
            world.scan()
        world.delivery.on_lost(program.process, world.log.now_ms)
        world.log.now_ms += RECONNECT_TIMEOUT_MS
        world.scan()

    assert [1] == list(group.dead)
    assert FAILURES_MAX == group.dead[1].failure_count
    assert {} == group.failed


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_the_death_of_the_last_consumer_is_written_once(is_forgotten: bool) -> None:
    world = World(0)
    world.lead()
    world.programs = [Program(world, "w0")]
    world.programs[0].subscribe()
    world.log.write(Operation.SEND, [row("m0")])
    world.scan()
    assert world.programs[0].process is not None
    world.delivery.on_lost(world.programs[0].process, world.log.now_ms)
    world.log.now_ms += RECONNECT_TIMEOUT_MS
    [charged] = world.delivery.scan(world.log.now_ms, world.log.now_ms).charged

    if is_forgotten:
        world.log.write(Operation.FORGET, TOPIC, GROUP)
    else:
        world.log.write(*charged.row)
    world.log.now_ms += RECONNECT_TIMEOUT_MS

    assert [] == world.delivery.scan(world.log.now_ms, world.log.now_ms).charged
    assert world.delivery.wait_ms() is None


def test_consumers_of_a_group_that_was_removed_get_the_messages_of_the_next_one_with_its_name() -> None:
    world = World(0)
    world.log.write(Operation.FORGET, TOPIC, GROUP)
    assert [None] * 3 == [program.process for program in world.programs]

    world.log.write(Operation.JOIN, TOPIC, GROUP)
    world.programs[0].subscribe()
    for number in range(10):
        world.log.write(Operation.SEND, [row(f"m{number}")])
        world.scan()
        world.programs[0].answer(done=True)

    assert 10 == len(world.done)


def test_held_messages_are_checked_back_only_after_their_sender_is_gone() -> None:
    log, asked = Log(), list[str]()
    delivery = log.machine.listener = Delivery(log.machine, log.now_ms, lambda: None)

    def ask(held: HeldMessages) -> None:
        asked.append(held.id)

    log.now_ms += HEARTBEAT_TIMEOUT_MS
    sender = delivery.on_process("w1", log.now_ms, frozenset(("shop",)), lambda held: None)
    delivery.on_process("w2", log.now_ms, frozenset(("shop",)), ask)
    log.write(Operation.HOLD, gid(1), "w1", "shop", 60_000, [("orders", "m1", "", packb(1))])

    def wait(ms: int) -> None:
        log.now_ms += ms
        delivery.on_heartbeat("w1", log.now_ms)
        delivery.on_heartbeat("w2", log.now_ms)
        delivery.scan(log.now_ms, log.now_ms)

    wait(2_000)
    assert [] == asked
    delivery.on_lost(sender, log.now_ms)
    wait(RECONNECT_TIMEOUT_MS)
    assert [gid(1)] == asked
    log.write(Operation.DECIDE, gid(1), True)
    assert delivery.wait_ms() is None


def test_each_scan_examines_a_bounded_number_of_held_messages_and_continues_the_previous_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivering, "SCANNED_MAX", 2)
    log, asked, counts = Log(), list[str](), []
    delivery = log.machine.listener = Delivery(log.machine, log.now_ms, lambda: None)
    delivery.on_process("w2", log.now_ms, frozenset(("shop",)), lambda held: asked.append(held.id))
    for number in range(5):
        log.write(Operation.HOLD, gid(number), "gone", "shop", 1, [("orders", f"m{number}", "", packb(1))])
    for _ in range(3):
        log.now_ms += SCAN_INTERVAL_MS
        delivery.scan(log.now_ms, log.now_ms)
        counts.append(len(asked))

    assert [2, 4, 5] == counts
    assert [gid(number) for number in range(5)] == asked


def test_a_failure_of_a_message_from_an_earlier_leader_blocks_its_key() -> None:
    world = World(0)
    world.log.write(Operation.SEND, [row("other"), row("first", key="k"), row("second", key="k")])
    world.lead()
    program = world.programs[0]
    program.subscribe(window=1)
    world.scan()

    world.log.write(Operation.FAIL, TOPIC, GROUP, 0, [(2, 0, 1_000, "no")])
    for _ in range(4):
        if program.has:
            program.answer(done=True)
        world.scan()
        world.log.now_ms += 1_000

    assert {"k": ["first", "second"]} == world.order
