"""Executes a chaos run and writes its files. The command line uses this module, as do programs that execute many runs.

On Ctrl-C, SIGTERM or SIGHUP, the run first heals the cluster and then writes a record of what it has observed.
"""

import asyncio
import signal
from collections.abc import Callable
from dataclasses import replace

import uvloop

from quorate.cluster.targets import Target
from quorate.inputs.values import merged
from quorate.testkit.chaos import record
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest
from quorate.testkit.chaos.record import RunRecord
from quorate.testkit.chaos.report.page import write_report
from quorate.testkit.chaos.run import RECORD, REPORT, ChaosRun, RunOptions
from quorate.testkit.chaos.workloads import named

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def on_stop_signals(handler: Callable[[], object]) -> None:
    for number in STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # Under nohup, SIGHUP stays ignored.
            asyncio.get_running_loop().add_signal_handler(number, handler)


def execute(options: RunOptions, report_progress: Callable[[str], None], *, target: Target | None = None) -> RunRecord:
    """Executes a run and writes the record and report to `options.directory`. The run uses a new cluster, unless `target` is given.

    Raises QuorateError if no cluster is available, and CancelledError if the run is interrupted before any fault is injected.
    """
    scenario = replace(options.scenario, settings=merged(named(options.workload).settings, options.scenario.settings))
    if target is not None:
        cluster = ClusterUnderTest.running(scenario, options.engine, target)
    else:
        cluster = ClusterUnderTest.of(scenario, options.engine, options.directory / "cluster")
    report_progress(f"Target: {cluster.description}")
    report_progress(
        f"{options.scenario.name} on {cluster.engine}, seed {options.seed}, {options.duration_s:g} s of faults: {options.scenario.doc}"
    )

    async def running() -> RunRecord:
        run = ChaosRun(options, cluster, report_progress)
        on_stop_signals(run.interrupt)
        return await run.run()

    made = uvloop.run(running())
    record.write(made, options.directory / RECORD)
    write_report(made, options.directory / REPORT)
    return made
