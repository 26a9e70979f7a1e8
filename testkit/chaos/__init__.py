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

lazy from quorate.testkit.chaos.faults.injection import Injection as Injection
lazy from quorate.testkit.chaos.faults.injector import FaultInjector as FaultInjector
lazy from quorate.testkit.chaos.faults.vocabulary import parse as parse
lazy from quorate.testkit.chaos.workloads.workload import Workload as Workload

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
