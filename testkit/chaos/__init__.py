"""Chaos testing: faults injected into a live cluster, and runs that judge what its clients were told. docs/testing/chaos-runs.md is the
manual.

    from quorate.testkit.chaos import FaultInjector, parse
    from quorate.cluster.local import LocalCluster

    async with FaultInjector(LocalCluster.open("./cluster", attached=False)) as injector:
        injection = await injector.begin(parse("isolate leader"), ttl_s=20)

A name is imported when it is first used: the command line and the watchdogs need few of them, and have to start fast.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
