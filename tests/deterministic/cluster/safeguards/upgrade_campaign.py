"""A simulated cluster whose upgrade is not finished gets old and new commands, while nodes crash and are cut off. All nodes run this
release; the older code itself reads their disks in tests/full."""

import asyncio
from contextlib import ExitStack, suppress
from random import Random

from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.errors import ChangeRefused, QuorateError
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from tests.deterministic.cluster.node.steps import GROUP as NEW_GROUP, do, opened, versions
from tests.support.cluster.safeguards.campaign import Violation, check_agreement, faults, settings, stored, wait_until

OLD_COMMAND = commands.encode(commands.put("key", "value"))
NEW_COMMAND = commands.encode(commands.lease_grant_to(b"an owner", 600_000, id=0))


def nothing_new_before_finish(seed: int) -> None:
    """The service of NEW_GROUP must be installed."""
    with SimulatedCluster(seed, settings(timeout_ms=20_000)) as cluster:
        rng, (client, process) = Random(f"{seed}/upgrade"), cluster.client("c1")

        async def write():
            for _ in range(30):
                with suppress(QuorateError):
                    await client.propose(rng.choice((OLD_COMMAND, NEW_COMMAND)), timeout=0.5)
                await asyncio.sleep(rng.uniform(0, 0.1))

        _start_unfinished(cluster)
        writing = process.spawn(write())
        with faults(cluster):
            cluster.run_for(2 * SECOND)
        wait_until(cluster, "all is written", writing.done)
        _check_nothing_is_new(cluster)

        absent = rng.choice(list(cluster.hosts.values()))
        absent.crash(power_loss=False)
        cluster.run_for(SECOND)
        with suppress(ChangeRefused):
            do(cluster, client.call("finish_upgrade", repeatable=True))
            raise Violation(f"finished without a member: {absent.name} may have gone back to the older release")

        absent.start()
        cluster.run_for(SECOND)
        do(cluster, client.call("finish_upgrade", repeatable=True))
        decoding.decode_lease_grant(do(cluster, client.propose(NEW_COMMAND, timeout=20)))
        check_agreement(cluster)


def _start_unfinished(cluster: SimulatedCluster) -> None:
    """The directories are as the older release leaves them when it has formed a cluster."""
    with ExitStack() as stack:
        first = {name: stack.enter_context(opened(host)) for name, host in cluster.hosts.items()}
        for directory in first.values():
            directory.record_bootstrap(cluster.hosts["n1"].config.configuration({name: its.storage for name, its in first.items()}))
    cluster.start()


def _check_nothing_is_new(cluster: SimulatedCluster) -> None:
    for group, version in sorted(versions(cluster)):
        if version == COMMANDS_VERSION:
            raise Violation(f"new version before the finish: in group {group}")
    for host in cluster.hosts.values():
        for what, data in (("command", NEW_COMMAND), ("group", NEW_GROUP.encode())):
            if data in stored(host):
                raise Violation(f"new {what} before the finish: on the disk of {host.name}")
