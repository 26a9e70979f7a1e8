"""Builds an engine's protocol core from a node's configuration.

Each engine has an adapter function that returns the engine's core factory and options. A node imports only its configured engine, because
importing all engines would slow down every start.
"""

import sys
from collections.abc import Mapping
from dataclasses import replace
from importlib import import_module
from random import Random
from typing import Any

from quorate.cluster.config.settings import TICK_MS, NodeConfig
from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.protocols.core import TAGS, Configuration, Core, CoreFactory, Message, Recovered
from quorate.protocols.engines import ENGINES
from quorate.protocols.shared.options import LogOptions
lazy from quorate.protocols.fastpaxos import FastPaxosOptions, fastpaxos
lazy from quorate.protocols.kraft import KRaftOptions, kraft
lazy from quorate.protocols.logship import LogshipOptions, logship
lazy from quorate.protocols.multipaxos import MultiPaxosOptions, multipaxos
lazy from quorate.protocols.raft import RaftOptions, raft
lazy from quorate.protocols.zab import ZabOptions, zab

ENVELOPED_BYTES_MAX = COMMAND_BYTES_MAX + 64
"""The maximum size of a command, including the header that identifies the client session."""
MANY_GROUPS = 64
"""The number of groups above which a node's idle Raft groups send heartbeats less often. Fewer groups cost too little to be worth the
smaller margin for pauses.
"""


def load(engine: str) -> None:
    """Imports an engine, and thereby registers the engine's messages with the codec. A node must call this before it reads its log."""
    import_module(f"quorate.protocols.{engine}")


def known_messages() -> Mapping[int, type[Message]]:
    """Returns the message types of all engines, keyed by tag. A proxy needs all of them, because it does not know which engine the nodes
    run.
    """
    for engine in ENGINES:
        load(engine)
    import_module("quorate.protocols.shared.sleeping")
    return TAGS


def options_of(config: NodeConfig) -> LogOptions:
    """Returns the engine options for this configuration."""
    return _ADAPTERS[config.engine](config)[1]


def make_core(config: NodeConfig, initial: Configuration, rng: Random, incarnation: int, recovered: Recovered, **changed: Any) -> Core:
    """Creates the protocol core of one group from its recovered state, which can be empty. `changed` overrides engine options."""
    factory, options = _ADAPTERS[config.engine](config)
    options = replace(options, storage=recovered.storage, **changed)
    return factory(config.node, initial, options, rng, incarnation, recovered.promise, recovered.snapshot, recovered.entries)


def _log_options(config: NodeConfig) -> dict[str, Any]:
    """Returns the options that all engines share."""
    return {
        "heartbeat_ticks": config.timing.heartbeat_ms // TICK_MS,
        "entry_bytes_max": ENVELOPED_BYTES_MAX,
        "margin_bytes": config.log.keep_mib << 20,
        "transfer_ticks_max": sys.maxsize,  # The replica reports a transfer that stalls, and one that advances may take any time.
    }


def _lease_options(config: NodeConfig) -> dict[str, Any]:
    """Returns the options shared by all engines that elect their leader."""
    return _log_options(config) | {
        "election_ticks": config.timing.election_timeout_ms // TICK_MS,
        "lease_ticks": config.timing.lease_ms // TICK_MS,
        "commit_ticks": 1,
    }


def _raft(config: NodeConfig) -> tuple[CoreFactory, LogOptions]:
    shared = _lease_options(config)
    # Three heartbeats still fit in an election timeout, and they stay aligned with the heartbeats of busy groups.
    idle_ticks = shared["election_ticks"] // 3 // shared["heartbeat_ticks"] * shared["heartbeat_ticks"]
    return raft, RaftOptions(
        **shared,
        idle_heartbeat_ticks=idle_ticks if len(config.groups) > MANY_GROUPS else 0,
        heartbeats_aligned=config.timing.coalesced,
        starts_quickly=True,
        priority=config.priority,
        target_priority=config.target_priority,
    )


def _zab(config: NodeConfig) -> tuple[CoreFactory, LogOptions]:
    shared = _lease_options(config)
    return zab, ZabOptions(
        **shared,
        discovery_ticks=3 * shared["election_ticks"],
        notify_ticks_min=1,
        notify_ticks_max=max(1, shared["election_ticks"] // 5),
        # If there is no other traffic, the next ping serves as the confirmation. An earlier retry would mostly resend messages that were
        # not lost.
        retry_ticks=2 * shared["heartbeat_ticks"],
    )


def _kraft(config: NodeConfig) -> tuple[CoreFactory, LogOptions]:
    shared = _lease_options(config)
    return kraft, KRaftOptions(
        **shared,
        # A fetch is considered lost once the leader's response is one heartbeat interval overdue.
        fetch_retry_ticks=2 * shared["heartbeat_ticks"],
        starts_quickly=True,
        priority=config.priority,
        target_priority=config.target_priority,
    )


def _multipaxos(config: NodeConfig) -> tuple[CoreFactory, LogOptions]:
    return multipaxos, MultiPaxosOptions(**_lease_options(config), starts_quickly=True)


def _fastpaxos(config: NodeConfig) -> tuple[CoreFactory, LogOptions]:
    shared = _lease_options(config)
    return fastpaxos, FastPaxosOptions(
        **shared,
        starts_quickly=True,
        # An acceptor that has missed two heartbeats is considered down.
        live_ticks=3 * shared["heartbeat_ticks"],
        # This is long enough for several fsyncs on a busy disk.
        recovery_ticks=10,
        repropose_ticks=20,
    )


def _logship(config: NodeConfig) -> tuple[CoreFactory, LogOptions]:
    return logship, LogshipOptions(
        **_log_options(config),
        semisync=config.logship.mode == "semisync",
        acks=config.logship.acks,
        ack_timeout_ticks=config.logship.ack_timeout_ms // TICK_MS,
        silence_ticks=config.timing.election_timeout_ms // TICK_MS,
    )


_ADAPTERS = {"raft": _raft, "zab": _zab, "kraft": _kraft, "multipaxos": _multipaxos, "fastpaxos": _fastpaxos, "logship": _logship}
