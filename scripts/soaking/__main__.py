"""Runs a mixed load on one cluster for hours, with random faults, rolling restarts and membership changes.

Each round is a chaos run that checks its histories and compares the replicas. One application process uses the other features throughout,
and audits them after each round. At the end, memory, disk space, open files and tasks must have levelled off. PostgreSQL must be installed.

examples:
  scripts/soak                               two hours on Raft
  scripts/soak --minutes 10 --engine zab     a short run, which reports resource usage but does not judge it

Exit code: 0 if everything passed, 1 after a violation or a leak, 2 if a round could not be checked.
"""

import argparse
import asyncio
import json
import shutil
import sys
import time
from collections import Counter
from pathlib import Path
from secrets import token_hex

from quorate import Client, connect
from quorate.cluster.kv.locks import ENDED_MAX
from quorate.cluster.kv_api import commands
from quorate.cluster.local import LocalCluster
from quorate.protocols.engines import ENGINES
from quorate.testkit import demo
from quorate.testkit.chaos import record
from quorate.testkit.chaos.cluster_under_test import FAULTS_ON, ClusterUnderTest
from quorate.testkit.chaos.record import RunRecord, RunVerdict
from quorate.testkit.chaos.report.page import write_report
from quorate.testkit.chaos.run import INTERRUPTED, RECORD, REPORT, ChaosRun, RunOptions
from quorate.testkit.chaos.scenario import Scenario
from quorate.testkit.databases.servers import PostgreSQL, running
from quorate.transactions.topics.client.administration import TopicsAdministration
from quorate.transactions.topics.operations import Join
from soaking import resources
from soaking.ledgers import CONSUMER_GROUP, SECOND_GROUP, TOPIC
from soaking.rounds import BUDGET, ApplicationProcess, mixed_workload, scenario_of

SETTINGS = {**FAULTS_ON, "groups": [SECOND_GROUP], "log": {"snapshot_mib": 1, "keep_mib": 0, "segment_mib": 2}}
"""With a small log, the nodes go through many cycles of snapshots and segments.

No entries are kept behind a snapshot, because the quiet groups can take 90 minutes to fill even 1 MiB, which looks like a leak.
"""
ROUND_S_MIN = 15.0
"""The shortest fault phase in which a rolling restart fits."""
SPARED_FROM = 0.05
"""The fraction of the run after which one node is no longer restarted, because a restart would hide a leak."""
NUMBERS_AT_ONCE, NUMBERS_OVER_TIME = 30, 180
"""The member numbers that faults may use from the start, and gradually during the run. A group has only 255 in its lifetime."""


async def soak(cluster: LocalCluster, application: ApplicationProcess, options: argparse.Namespace) -> int:
    began_s, verdicts, samples = time.monotonic(), Counter[RunVerdict](), list[resources.Sample]()
    minutes = 0.0
    while minutes < options.minutes:
        number = len(samples) + 1
        async with connect(cluster.endpoints, timeout=60) as client:
            used_count = max(member.number for member in await client.members())
        may_rejoin = used_count < NUMBERS_AT_ONCE + NUMBERS_OVER_TIME * minutes / options.minutes
        scenario = scenario_of(number, spares_a_node=minutes >= SPARED_FROM * options.minutes, may_rejoin=may_rejoin)
        folder = options.out / f"round-{number}"
        folder.mkdir()
        run, operations = await run_round(cluster, application, scenario, folder, options.seed * 10_000 + number, options.round_seconds)
        audit = await application.audit()
        verdict = RunVerdict.VIOLATED if audit.problems else run.verdict
        verdicts[verdict] += 1
        minutes = (time.monotonic() - began_s) / 60
        operations.update(audit.operations)
        if verdict is not RunVerdict.VIOLATED:
            await truncate_logs(cluster)
            samples.append(resources.Sample(minutes, await resources.measure(cluster, application.pid, audit.task_count)))
        row: dict[str, object] = {"round": number, "minutes": round(minutes, 2), "verdict": verdict.value, "operations": operations}
        row |= {"faults": [fault.text for fault in run.faults], "usage": samples[-1].usage if len(samples) == number else {}}
        with (options.out / "rounds.jsonl").open("a", encoding="utf-8") as file:
            print(json.dumps(row), file=file)
        print(
            f"{minutes:6.1f} min  round {number} ({scenario.name}): {len(run.faults)} faults, {operations.total():,} operations, "
            f"{verdict.value}",
            flush=True,
        )
        if verdict is RunVerdict.PASSED:
            shutil.rmtree(folder)
        else:
            record.write(run, folder / RECORD)
            write_report(run, folder / REPORT)
            print(*audit.problems, *run.reasons, f"The histories and the report are in {folder}.", sep="\n", flush=True)
        if verdict is RunVerdict.VIOLATED:
            return 1
        await delete_keys_of_round(cluster)
    has_leak = resources.report(samples)
    print("Rounds:", ", ".join(f"{count} {verdict.value}" for verdict, count in verdicts.items()))
    return 1 if has_leak else max(verdict.exit_code for verdict in verdicts)


async def run_round(
    cluster: LocalCluster, application: ApplicationProcess, scenario: Scenario, folder: Path, seed: int, duration_s: float
) -> tuple[RunRecord, Counter[str]]:
    """Returns the record of one chaos run, and the number of acknowledged operations of each workload."""
    operations = Counter[str]()
    options = RunOptions(scenario, cluster.record.engine, seed, duration_s, folder, scenario.name, BUDGET)
    workload = mixed_workload(cluster, application, folder, operations)
    run = await ChaosRun(options, ClusterUnderTest(cluster, scenario, is_ours=False), lambda _: None, workload).run()
    if INTERRUPTED in run.reasons:
        raise KeyboardInterrupt
    return run, operations


async def truncate_logs(cluster: LocalCluster) -> None:
    """Takes a snapshot of every replica. The log of a quiet group otherwise grows for over an hour, which looks like a leak."""
    async with connect(cluster.endpoints, timeout=60) as client:
        for group in (await client.status()).groups:
            await asyncio.gather(*map(client.group(group).snapshot, cluster.names))


async def delete_keys_of_round(cluster: LocalCluster) -> None:
    async with connect(cluster.endpoints, timeout=60) as client:
        await client.delete_prefix("chaos/")
        for group in client, client.group(SECOND_GROUP):
            await group.compact((await group.stats()).revision)


async def reach_retention_limits(client: Client) -> None:
    """Lowers or fills the retention limits that the load would take many hours to reach, so that only a leak makes a node grow."""
    topics = TopicsAdministration(client, "", token_hex)
    await topics.write(Join(TOPIC, CONSUMER_GROUP))  # This creates the topic, unless the application's consumer already has.
    await topics.keep(TOPIC, ms=600_000, count=500, size=1 << 20)

    async def finish_branches(group: Client, count: int) -> None:
        for _ in range(count):
            id = token_hex(35)  # The ID of a real branch has about this length.
            for command in commands.prepare(id, 1, [], [], [(id.encode(), b"", 0)]), commands.finish(id, 1, commit=False):
                await group.propose(commands.encode(command), timeout=60)

    await asyncio.gather(*(finish_branches(group, ENDED_MAX // 100) for group in (client, client.group(SECOND_GROUP)) for _ in range(100)))


async def start_and_soak(options: argparse.Namespace) -> int:
    with (
        running(PostgreSQL) as server,
        LocalCluster.create(options.out / "cluster", engine=options.engine, settings=SETTINGS, proxied=True) as cluster,
    ):
        cluster.enable_etcd()
        cluster.start()
        cluster.wait_ready()
        urls = [server.url(await server.new_database(), server.drivers[0]) for _ in range(2)]
        async with ApplicationProcess.running(options.out / "application.log", cluster.endpoints, *urls) as application:
            async with connect(cluster.endpoints, timeout=60) as client:
                await reach_retention_limits(client)
            return await soak(cluster, application, options)


def main() -> int:
    parser = demo.argument_parser(__doc__, minutes=120.0, seed=1)
    parser.prog = "scripts/soak"
    parser.add_argument("--round-seconds", type=float, default=60.0, help="duration of the faults in each round; default: 60")
    parser.add_argument("--engine", default="raft", choices=[name for name in ENGINES if name != "logship"], help="default: raft")
    parser.add_argument("--out", type=Path, default=Path(f"build/soak-{time.strftime('%Y%m%d-%H%M%S')}"), help="a new folder for results")
    options = parser.parse_args()
    if options.minutes <= 0 or options.round_seconds < ROUND_S_MIN:
        parser.error(f"--minutes must be positive, and --round-seconds must be at least {ROUND_S_MIN:g}")
    if options.out.exists():
        parser.error(f"{options.out} already exists; name a new folder with --out")
    options.out.mkdir(parents=True)
    print(f"The logs, and the figures of each round as JSON, are in {options.out}.", flush=True)
    return demo.run(start_and_soak(options), error_exit_code=2)


if __name__ == "__main__":
    sys.exit(main())
