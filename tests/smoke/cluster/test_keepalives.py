"""Every idle connection is probed often enough for a stateful firewall to remember it, from both ends."""

import asyncio
import os
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.wire.tcp import split_address
from tests.support.cluster.processes import running_cluster
from tests.support.waiting import until

ESTABLISHED, KEEPALIVE_TIMER = "01", "02"


def next_probes_s(port: int) -> list[float]:
    """Returns the time until the next keepalive for both ends of each connection to a port. It is infinite if none is scheduled."""
    found = []
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, near, far, state, _, timer, *_ = line.split()
        if state == ESTABLISHED and f"{port:04X}" in (near[-4:], far[-4:]):
            kind, ticks = timer.split(":")
            found.append(int(ticks, 16) / os.sysconf("SC_CLK_TCK") if kind == KEEPALIVE_TIMER else float("inf"))
    return found


@pytest.mark.full
async def test_every_port_and_the_client_send_keepalives_within_30_s(tmp_path: Path) -> None:
    with running_cluster(tmp_path, etcd=True) as cluster:
        node = cluster.record.nodes["n1"]
        plain = [await asyncio.open_connection(*split_address(address)) for address in (node.etcd, node.http)]
        async with connect(node.client) as client:
            await client.put("key", "value")
            # The plain connections of this test have no keepalives of their own.
            for address, end_count in (node.client, 2), (node.peer, 4), (node.etcd, 1), (node.http, 1):
                port = split_address(address)[1]
                await until(lambda: sum(left_s <= 30 for left_s in next_probes_s(port)) >= end_count)  # noqa: B023
        for _, writer in plain:
            writer.close()
