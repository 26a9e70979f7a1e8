"""How a node's configuration becomes the core of an engine. One module for each engine has its name, its `factory` and its `options`.

Only the engine that a node runs is imported: all of them would make every start longer.
"""

from collections.abc import Mapping
from dataclasses import replace
from importlib import import_module
from random import Random
from types import ModuleType

from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.replicated_log import COMMAND_BYTES_MAX
from quorate.protocols.core import TAGS, Configuration, Core, CoreFactory, Message, Recovered
from quorate.protocols.engines import ENGINES
from quorate.protocols.shared.options import LogOptions

ENVELOPED_BYTES_MAX = COMMAND_BYTES_MAX + 64
"""A command of the largest size in its session envelope."""


def load(engine: str) -> ModuleType:
    """Import one engine. From then on the codec knows its messages: a node does this before it reads its log."""
    return import_module(f"{__name__}.{engine}")


def known_messages() -> Mapping[int, type[Message]]:
    """By tag, those of every engine: for who stands between nodes and does not know which one they run."""
    for engine in ENGINES:
        load(engine)
    return TAGS


def options_of(config: NodeConfig) -> LogOptions:
    """The options that this configuration gives its engine."""
    options: LogOptions = load(config.engine).options(config)
    return options


def make_core(config: NodeConfig, initial: Configuration, rng: Random, incarnation: int, recovered: Recovered) -> Core:
    """The core of one group, fresh or from what the log gave back."""
    factory: CoreFactory = load(config.engine).factory
    options = replace(options_of(config), storage=recovered.storage)
    return factory(config.node, initial, options, rng, incarnation, recovered.promise, recovered.snapshot, recovered.entries)
