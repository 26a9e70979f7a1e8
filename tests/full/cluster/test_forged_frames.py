"""A real cluster receives frames with changed bits and valid checksums, as only a malicious node would send them."""

from contextlib import suppress
from pathlib import Path

from quorate import connect
from quorate.cluster.client.probe import has_stopped
from quorate.errors import QuorateError
from quorate.testkit.chaos.faults.injector import ClusterView, FaultInjector
from quorate.testkit.chaos.faults.vocabulary import parse
from tests.support.cluster.processes import running_cluster
from tests.support.waiting import PATIENCE_S, until

FORGED = 50
"""Enough frames to include most message types."""


def heard_enough(view: ClusterView) -> bool:
    """Whether enough frames were forged, or one has stopped a replica. Stopped replicas send no more frames."""
    stopped = any(has_stopped(node.status) for node in view.nodes.values() if node.status is not None)
    return stopped or sum(link.counts["corrupted"] for link in view.links.values()) >= FORGED


async def test_forged_frames_crash_no_process_and_every_node_answers(tmp_path: Path) -> None:
    """A replica that finds its invariants broken may stop, and says so."""
    with running_cluster(tmp_path, proxied=True) as lied_to:
        pids = [lied_to.pid(name) for name in lied_to.names]
        async with FaultInjector(lied_to) as injector, connect(lied_to.endpoints, timeout=PATIENCE_S) as client:
            injection = await injector.begin(parse("corrupt 20% --part forged"), ttl_s=60)

            async def write_and_look() -> bool:
                with suppress(QuorateError):
                    await client.put("k", "v" * 50, timeout=1)
                return heard_enough(await injector.status())

            await until(write_and_look, "enough frames are forged")
            await injector.end(injection)
        await until(lambda: all(lied_to.statuses().values()), "every node answers", blocking=True)

        assert injection.touched["frames damaged"] > 0
        assert pids == [lied_to.pid(name) for name in lied_to.names]
