"""The engines that can be compared, those that both the simulator and nodes run, with a node's default options."""

import zlib
from dataclasses import dataclass

import msgpack

from quorate.cluster.config.settings import TICK_MS, LogConfig, NodeConfig, TimingConfig
from quorate.cluster.node.engines import options_of
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.codec import encode
from quorate.cluster.wire.rpc import NOTIFICATION, pack
from quorate.errors import QuorateError
from quorate.protocols.core import Message
from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator import engines
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.measuring.agreement import ALGORITHMS, Electorate, advisory_electorate, engine_electorate
from quorate.testkit.engine_simulator.measuring.basic import Said
from quorate.testkit.engine_simulator.measuring.textbook import TEXTBOOK_RAFT

REFERENCE = "raft"


class UnknownEngine(QuorateError):
    """There is no engine of that name; the message lists those that there are."""


def check(names: list[str]) -> tuple[str, ...]:
    """The names, each once and in the order of `known`."""
    there = ENGINES
    for name in names:
        if name not in there:
            raise UnknownEngine(f"there is no engine {name!r}; there are {', '.join(there)}")
    return tuple(name for name in there if name in names)


def elects(name: str) -> bool:
    """Whether another node takes over by itself when the leader dies; otherwise an operator promotes one."""
    return not _engine(name).manual_failover


@dataclass(frozen=True, slots=True)
class SimulatedEngine:
    """One engine in the simulator."""

    engine: Engine
    options: object


def subject(name: str) -> SimulatedEngine:
    """Textbook Raft has the options of ours."""
    return SimulatedEngine(_engine(name), options_of(defaults(REFERENCE if name == TEXTBOOK_RAFT.name else name)))


def electorate(name: str, seed: int, *, nodes: int) -> Electorate:
    """Simulated nodes that elect their leader with this engine, or with one of ALGORITHMS, which have no log."""
    if name in ALGORITHMS:
        return advisory_electorate(name, seed, nodes=nodes)
    one = subject(name)
    return engine_electorate(one.engine, one.options, wire_bytes, seed, nodes=nodes)


def _engine(name: str) -> Engine:
    return TEXTBOOK_RAFT if name == TEXTBOOK_RAFT.name else engines.load(name)


def defaults(name: str) -> NodeConfig:
    """The default settings of a node, independent of this process's environment."""
    return NodeConfig.model_construct(engine=name, timing=TimingConfig(), log=LogConfig())


def timing() -> str:
    """The default timing that all engines share, as a sentence."""
    its = TimingConfig()
    return (
        f"tick {TICK_MS} ms, heartbeat {its.heartbeat_ms} ms, election timeout {its.election_timeout_ms} ms, lease {its.lease_ms} ms: "
        "a node's defaults, on every engine"
    )


def wire_bytes(message: Message) -> int:
    """The frame that a node puts on a peer's connection for this message: its payload, with checksum and group."""
    payload = encode(message)
    return len(pack((NOTIFICATION, "m", (DEFAULT_GROUP, zlib.crc32(payload), payload))))


def paxos_bytes(message: Said) -> int:
    """The same for a message of single-decree Paxos, which has no tag of its own: a node never sends one."""
    row = [getattr(message, name) for name in message.__dataclass_fields__]
    payload = msgpack.packb([0, *row])
    return len(pack((NOTIFICATION, "m", (DEFAULT_GROUP, zlib.crc32(payload), payload))))
