"""The engines that the simulator can run, by name. Each adapter is imported on first use."""

from importlib import import_module

from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.engines.engine import Engine


class UnknownEngine(ValueError):
    """The engine name is unknown. The message lists the valid names."""


def check(name: str) -> str:
    """Returns `name` if it is a known engine, and raises UnknownEngine otherwise."""
    if name not in ENGINES:
        raise UnknownEngine(f"unknown engine {name!r}; the engines are {', '.join(sorted(ENGINES))}")
    return name


def load(name: str) -> Engine:
    """Imports and returns the adapter of the named engine."""
    engine = getattr(import_module(f"{__package__}.{check(name)}_view"), name.upper())
    assert isinstance(engine, Engine), engine
    return engine
