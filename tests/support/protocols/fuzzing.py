"""Fuzzing: nodes receive well-formed messages with wrong contents.

Each forged message has the right fields and types; the values come from what the nodes hold (terms, indexes, rounds, names), from adjacent
values and from the ends of the range that the wire format carries; the sender is a member. Such a member breaks agreement, so agreement is
not checked. The checks are: no core raises anything but InvalidMessage, no message keeps it busy for long, and a node starts again from
what it wrote."""

import typing
from collections.abc import Callable
from contextlib import suppress
from dataclasses import fields, replace
from random import Random

from quorate.protocols.core import (
    FAST,
    FAST_ROUND,
    PROPOSED_AGAIN,
    TAGS,
    AddLearner,
    Configuration,
    Core,
    Effects,
    Entry,
    ForcePrimary,
    InvalidMessage,
    Kind,
    Member,
    MembershipChange,
    Message,
    NodeId,
    PromoteLearner,
    RemoveMember,
    Status,
)
from quorate.protocols.shared.log import pack
from quorate.protocols.zab import Zab
from quorate.protocols.zab.roles import Follower, Leader
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.invariants.consensus import InvariantChecker
from quorate.testkit.engine_simulator.swarm import Settings
from quorate.testkit.engine_simulator.workload import Operation, Outcome
from quorate.testkit.engine_simulator.world.machine import Image
from quorate.testkit.engine_simulator.world.node import Node
from quorate.testkit.engine_simulator.world.observed import ObservedNode
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND
from quorate.testkit.engine_simulator.world.world import World

INTEGER_MIN, INTEGER_MAX = -(1 << 63), (1 << 64) - 1
"""What msgpack carries."""
EXTREMES = (0, 1, -1, 2, 1 << 20, 1 << 32, 1 << 40, 1 << 56, (1 << 62) - 1, 1 << 62, (1 << 63) - 1, INTEGER_MIN, INTEGER_MAX)


NO_CONFIGURATIONS = (
    b"",
    b"{}",
    b"[]",
    b"[[]]",
    b"[1]",
    b'[["n1",1]]',
    b'[{"former":3}]',
    b"[[1,2,3,4,5,6,7]]",
    b'[["n1","x","",true,false,"",""]]',
    b"[" * 5_000,
)


class Unchecked(InvariantChecker):
    """Checks nothing: a member that sends forged messages breaks every invariant of agreement."""

    def started(self, node: ObservedNode, core: Core) -> None: ...

    def took(self, node: ObservedNode, core: Core, effects: Effects) -> None: ...

    def wrote(self, node: ObservedNode, core: Core, effects: Effects) -> None:
        node.leads = core.status.term if core.leader == node.name else 0

    def synced(self, node: ObservedNode, core: Core) -> None: ...

    def sends(self, node: ObservedNode, to: NodeId, message: Message) -> None: ...

    def applied(self, node: ObservedNode, entry: Entry, result: bytes) -> None: ...

    def freezes(self, node: ObservedNode, image: Image) -> None: ...

    def snapshot(self, node: ObservedNode, image: Image) -> None: ...

    def answers(self, node: ObservedNode, operation: Operation) -> None: ...

    def acknowledges(self, node: ObservedNode, operation: Operation, index: int) -> None: ...

    def full_check(self) -> None: ...


class Fuzzed(Node):
    """Drops what its core calls invalid; a real node closes the connection too."""

    def _receive(self, core: Core, sender: NodeId, message: Message) -> None:
        with suppress(InvalidMessage):
            core.receive(sender, message)


class Forger:
    """Makes messages of an engine."""

    def __init__(self, engine: Engine, rng: Random) -> None:
        self.rng = rng
        self.kinds = [kind for kind in TAGS.values() if kind.__name__ in engine.messages and _is_of(kind, engine)]
        self.makers: dict[type[Message], list[Callable[[], object]]] = {kind: self._makers(kind) for kind in self.kinds}
        self.numbers: list[int] = [0]
        """What the nodes hold, for values that are nearly right."""
        self.names: list[NodeId] = [""]
        self.configuration = Configuration()
        self.heard: dict[type[Message], Message] = {}
        """The last true message of each kind: most forged ones differ from it in a field or two."""

    def look(self, status: Status, configuration: Configuration) -> None:
        """Read the addressee's state."""
        self.numbers = [status.term, status.commit, status.first, status.last, status.durable, *status.configuration.place]
        self.names = ["", "nobody", *configuration.names]
        self.configuration = configuration

    def message(self) -> Message:
        kind = self.rng.choice(self.kinds)
        values = [make() for make in self.makers[kind]]
        heard = self.heard.get(kind)
        if heard is not None and self.rng.random() < 0.7:
            kept = self.rng.random()
            values = [getattr(heard, field.name) if self.rng.random() < kept else made for field, made in zip(fields(kind), values)]  # type: ignore[arg-type]
        return kind(*values)

    def _makers(self, kind: type[Message]) -> list[Callable[[], object]]:
        hints = typing.get_type_hints(kind)
        return [self._maker(hints[field.name]) for field in fields(kind)]  # type: ignore[arg-type]

    def _maker(self, hint: object) -> Callable[[], object]:
        if hint is bool:
            return lambda: self.rng.random() < 0.5
        if hint is int:
            return self.integer
        if hint is str:
            return lambda: self.rng.choice(self.names)
        if hint is bytes:
            return self.blob
        arguments = typing.get_args(hint)
        assert typing.get_origin(hint) is tuple, hint
        if arguments[-1] is Ellipsis:
            one = self._maker(arguments[0])
            return lambda: tuple(one() for _ in range(self.rng.choice((0, 1, 2, 5))))
        several = [self._maker(argument) for argument in arguments]
        return lambda: tuple(make() for make in several)

    def integer(self) -> int:
        rng = self.rng
        if rng.random() < 0.15:
            return rng.choice(EXTREMES)
        return rng.choice(self.numbers) + rng.choice((0, 0, 0, 1, -1, 2, rng.randrange(-20, 20)))

    def blob(self) -> bytes:
        """Packed entries: consecutive ones, ones with an error, or random bytes."""
        rng = self.rng
        if rng.random() < 0.1:
            return rng.randbytes(rng.randrange(80))
        entries: list[Entry] = []
        index, term = self.integer(), self.integer()
        for _ in range(rng.choice((0, 1, 1, 2, 5))):
            entries.append(self._entry(index, term))
            index += 1 if rng.random() < 0.9 else rng.randrange(-3, 4)
            term += 0 if rng.random() < 0.9 else rng.randrange(-3, 4)
        return pack(entries)

    def _entry(self, index: int, term: int) -> Entry:
        rng = self.rng
        kind = rng.choice((Kind.COMMAND, Kind.COMMAND, Kind.NOOP, Kind.CONFIGURATION))
        flag = rng.choice((0, 0, 0, PROPOSED_AGAIN, FAST, PROPOSED_AGAIN | FAST))
        data = self._configuration() if kind == Kind.CONFIGURATION else rng.randbytes(rng.randrange(30))
        if flag & PROPOSED_AGAIN:
            data = rng.choice((b"", (term & INTEGER_MAX).to_bytes(8, "little"))) + data
        if flag & FAST:
            data = rng.choice((b"", FAST_ROUND.pack(rng.randrange(6)))) + data
        marked = 77 if rng.random() < 0.05 else kind | flag
        return Entry(index & INTEGER_MAX, term & INTEGER_MAX, self.integer() & INTEGER_MAX, marked, data)

    def _configuration(self) -> bytes:
        rng = self.rng
        members = [member for member in self.configuration.members if rng.random() < 0.8]
        if rng.random() < 0.3:
            number = rng.choice((0, -1, 9, 255, 1 << 40))
            members.append(Member("stranger", number, "disk9", voter=rng.random() < 0.5, promote=rng.random() < 0.5))
        return rng.choice(NO_CONFIGURATIONS) if rng.random() < 0.3 else Configuration(tuple(members)).encode()


def _is_of(kind: type[Message], engine: Engine) -> bool:
    """Names of messages repeat from engine to engine; the module identifies the engine."""
    package = kind.__module__.split(".")[-2]
    shared = {"shared", "voting"} | ({"multipaxos"} if engine.name == "fastpaxos" else set())
    return package in shared or package == engine.name


class FuzzedWorld(World):
    """A small cluster whose real messages the forger copies and changes."""

    def __init__(self, engine: Engine, seed: int) -> None:
        self.fuzz_rng = Random(f"{seed}/fuzz")
        self.forger = Forger(engine, self.fuzz_rng)
        self.forged_count = 0
        self.last_forged = ""
        rng = self.fuzz_rng
        settings = Settings(nodes=rng.choice((1, 3, 3, 3, 5)), compact_every=rng.choice((0, 5, 20)), variant=rng.getrandbits(32))
        super().__init__(engine, settings, seed, node_class=Fuzzed, checker_class=Unchecked)

    def deliver(self, source: NodeId, destination: NodeId, message: Message) -> None:
        self.forger.heard[type(message)] = message
        super().deliver(source, destination, message)


def fuzz(engine: Engine, seed: int, steps: int = 400) -> FuzzedWorld:
    """Run a small cluster under load, and send its nodes forged messages. Raises whatever a core raises."""
    world = FuzzedWorld(engine, seed)
    rng = world.fuzz_rng
    victims = rng.sample(sorted(world.nodes), rng.randint(1, len(world.nodes)))
    try:
        for node in world.nodes.values():
            world.start(node)
            world.run_clock(node)
        for _ in range(steps):
            _act(world, world.nodes[rng.choice(victims)])
            until = world.schedule.now + rng.choice((1, 1, 5, 20, 200)) * MILLISECOND
            while world.schedule.now < until and world.schedule.step():
                pass
    except Exception as problem:
        problem.add_note(f"seed {seed}: {world.last_forged}")
        raise
    return world


def _act(world: FuzzedWorld, node: Node) -> None:
    """Something happens to the node: mostly forged messages, at times a crash or a client's request somewhere."""
    rng, forger = world.fuzz_rng, world.forger
    if node.core is None:
        world.start(node)
        world.run_clock(node)
        return
    chance = rng.random()
    if chance < 0.03:
        world.crash(node)
    elif chance < 0.25:
        other = rng.choice(list(world.nodes.values()))
        world.request(other.name, _request(rng, other, world.bootstrap))
    else:
        forger.look(node.core.status, world.bootstrap)
        others = [name for name in world.nodes if name != node.name] or ["n9"]
        for _ in range(rng.choice((1, 1, 3, 10))):
            sender = rng.choice(others)
            message = forger.message()
            if rng.random() < 0.7:
                message = _next_frame(node.core, sender, message)
            world.forged_count += 1
            world.last_forged = f"{node} receives {message!r:.300}"
            node.deliver(sender, message)


def _next_frame(core: Core, sender: NodeId, message: Message) -> Message:
    """ZAB acts only on the next frame of the sender's link, so this numbers the message accordingly. Other engines' messages
    are unchanged."""
    if not isinstance(core, Zab) or not hasattr(message, "link"):
        return message
    role = core.state.role
    channel = None
    if isinstance(role, Follower) and role.leader == sender:
        channel = role.channel
    elif isinstance(role, Leader) and sender in role.peers:
        channel = role.peers[sender].channel
    if channel is None:
        return message
    place = {"link": channel.link, "received": 0, "sequence": channel.received + 1}
    return replace(message, **{name: value for name, value in place.items() if hasattr(message, name)})  # type: ignore[type-var]


def _request(rng: Random, node: Node, members: Configuration) -> Operation:
    kind = rng.choice(("write", "write", "write", "read", "lease", "change", "transfer"))
    name = rng.choice(members.names)
    joining = Member("n9", 9, "disk9", voter=False, promote=rng.random() < 0.5)
    change: MembershipChange = rng.choice(
        (AddLearner(joining), PromoteLearner("n9"), RemoveMember("n9"), RemoveMember(name), ForcePrimary(node.name))
    )
    return Operation(kind, _ignore, rng.randbytes(20), change, name)


def _ignore(operation: Operation, outcome: Outcome, instead: NodeId | None) -> None:
    """The outcome does not matter."""
