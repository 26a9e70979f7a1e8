"""Chaos testing: faults injected into a live cluster, and runs that judge what its clients were told. docs/chaos.md is the manual.

    from quorate.testkit.chaos import FaultInjector, parse
    from quorate.cluster.local import LocalCluster

    async with FaultInjector(LocalCluster.open("./cluster", attached=False)) as injector:
        injection = await injector.begin(parse("isolate leader"), ttl_s=20)

A name is imported when it is first used: the command line and the watchdogs need few of them, and have to start fast.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from quorate.testkit.chaos.faults.injection import Injection
    from quorate.testkit.chaos.faults.injector import FaultInjector
    from quorate.testkit.chaos.faults.vocabulary import parse

_MODULES = {
    "FaultInjector": "faults.injector",
    "Injection": "faults.injection",
    "parse": "faults.vocabulary",
}

__all__ = ["FaultInjector", "Injection", "parse"]


def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
