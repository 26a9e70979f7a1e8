"""The engines that the simulator can drive, by name. Each adapter is imported when it is asked for."""

from importlib import import_module

from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.engines.engine import Engine


class UnknownEngine(ValueError):
    """There is no engine of that name; the message lists those that there are."""


def check(name: str) -> str:
    """The name, if there is such an engine."""
    if name not in ENGINES:
        raise UnknownEngine(f"there is no engine {name!r}; there are {', '.join(sorted(ENGINES))}")
    return name


def load(name: str) -> Engine:
    """The engine of that name."""
    engine = getattr(import_module(f"{__package__}.{check(name)}_view"), name.upper())
    assert isinstance(engine, Engine), engine
    return engine
