"""The engines that can be compared, with the default options of a node. Each of them runs both in the simulator and on real nodes."""

import zlib
from dataclasses import dataclass

import msgpack

from quorate.cluster.config.settings import TICK_MS, LogConfig, NodeConfig, TimingConfig
from quorate.cluster.node.engines import options_of
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.codec import encode
from quorate.cluster.wire.dispatch import NOTIFICATION, pack
from quorate.errors import QuorateError
from quorate.protocols.core import Message
from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator import engines
from quorate.testkit.engine_simulator.engines.engine import Engine
from quorate.testkit.engine_simulator.measuring.agreement import ALGORITHMS, ElectionCluster, advisory_cluster, engine_cluster
from quorate.testkit.engine_simulator.measuring.basic import PaxosMessage
from quorate.testkit.engine_simulator.measuring.textbook import TEXTBOOK_RAFT

REFERENCE = "raft"


class UnknownEngine(QuorateError):
    """The engine name is unknown. The message lists the valid names."""


def check(names: list[str]) -> tuple[str, ...]:
    """Validates the names and returns them without duplicates, in the order of ENGINES."""
    there = ENGINES
    for name in names:
        if name not in there:
            raise UnknownEngine(f"unknown engine {name!r}; the engines are {', '.join(there)}")
    return tuple(name for name in there if name in names)


def fails_over_automatically(name: str) -> bool:
    """Returns True if the engine fails over automatically, and False if an operator must promote a new leader."""
    return not _engine(name).manual_failover


@dataclass(frozen=True, slots=True)
class SimulatedEngine:
    """An engine and its options in the simulator."""

    engine: Engine
    options: object


def simulated_engine(name: str) -> SimulatedEngine:
    """Returns the named engine with a node's default options. Textbook Raft uses the options of Quorate's Raft."""
    return SimulatedEngine(_engine(name), options_of(defaults(REFERENCE if name == TEXTBOOK_RAFT.name else name)))


def election_cluster(name: str, seed: int, *, nodes: int) -> ElectionCluster:
    """Returns a simulated cluster that elects its leader with the named engine, or with the named textbook election algorithm (one of
    `ALGORITHMS`).
    """
    if name in ALGORITHMS:
        return advisory_cluster(name, seed, nodes=nodes)
    one = simulated_engine(name)
    return engine_cluster(one.engine, one.options, wire_bytes, seed, nodes=nodes)


def _engine(name: str) -> Engine:
    return TEXTBOOK_RAFT if name == TEXTBOOK_RAFT.name else engines.load(name)


def defaults(name: str) -> NodeConfig:
    """Returns the default settings of a node, regardless of this process's environment."""
    return NodeConfig.model_construct(engine=name, timing=TimingConfig(), log=LogConfig())


def timing() -> str:
    """Describes the default timing that all engines share."""
    its = TimingConfig()
    return (
        f"tick {TICK_MS} ms, heartbeat {its.heartbeat_ms} ms, election timeout {its.election_timeout_ms} ms, lease "
        f"{its.lease_ms} ms (the node defaults, for all engines)"
    )


def wire_bytes(message: Message) -> int:
    """Returns the size of the frame that a node sends for `message`, including the checksum and the group name."""
    payload = encode(message)
    return len(pack((NOTIFICATION, "m", (DEFAULT_GROUP, zlib.crc32(payload), payload))))


def paxos_bytes(message: PaxosMessage) -> int:
    """Returns the frame size of a single-decree Paxos message. These messages have no type tag, because real nodes never send them, so the
    size is computed with a tag of 0.
    """
    row = [getattr(message, name) for name in message.__dataclass_fields__]
    payload = msgpack.packb([0, *row])
    return len(pack((NOTIFICATION, "m", (DEFAULT_GROUP, zlib.crc32(payload), payload))))
