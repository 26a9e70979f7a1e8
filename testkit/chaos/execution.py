"""Executes a chaos run and writes its files: for the command line, and for programs that do many runs.

On Ctrl-C, SIGTERM and a closed terminal the run first heals the cluster, then writes the record of what it observed."""

import asyncio
import signal
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import uvloop

from quorate.inputs.values import merged
from quorate.testkit.chaos import record
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest
from quorate.testkit.chaos.record import RunRecord
from quorate.testkit.chaos.report.page import write_report
from quorate.testkit.chaos.run import RECORD, REPORT, ChaosRun, RunOptions
from quorate.testkit.chaos.workloads import named

ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def execute(options: RunOptions, report_progress: Callable[[str], None], *, data: Path | None = None) -> RunRecord:
    """Execute a run, on a new cluster or on the local one of `data`; record and report are written to the directory of the options.

    QuorateError if no cluster is available, CancelledError if it was interrupted before anything was injected."""
    scenario = replace(options.scenario, settings=merged(named(options.workload).settings, options.scenario.settings))
    if data is not None:
        cluster = ClusterUnderTest.running(scenario, options.engine, data)
    else:
        cluster = ClusterUnderTest.of(scenario, options.engine, options.directory / "cluster")
    report_progress(
        f"{options.scenario.name} on {cluster.engine}, seed {options.seed}, {options.duration_s:g} s of faults: {options.scenario.doc}"
    )

    async def running() -> RunRecord:
        run = ChaosRun(options, cluster, report_progress)
        for number in ENDING:
            if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # with nohup, SIGHUP stays ignored
                asyncio.get_running_loop().add_signal_handler(number, run.interrupt)
        return await run.run()

    made = uvloop.run(running())
    record.write(made, options.directory / RECORD)
    write_report(made, options.directory / REPORT)
    return made
