"""Chaos testing: injects faults into a live cluster and checks the responses that its clients receive.

See docs/testing/chaos-runs.md and docs/testing/fault-injection.md.

Example:
    ```python
    from quorate.cluster.local import LocalCluster
    from quorate.testkit.chaos import FaultInjector, parse

    async with FaultInjector(LocalCluster.open("./cluster", attached=False)) as injector:
        injection = await injector.begin(parse("isolate leader"), ttl_s=20)
    ```

Names are imported on first use, because the command line and the watchdogs need only a few of them and must start quickly.
"""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
