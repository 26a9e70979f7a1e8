"""Runs a consumer of messages against real nodes in virtual time."""

from collections.abc import Callable, Coroutine
from random import Random

from quorate.cluster.client import Client
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions.application.api.coordinator import Coordinator


def simulate(work: Callable[[Coordinator, Client], Coroutine[None, None, object]]) -> object:
    with quiet_cluster(1, RunSettings(groups=2)) as cluster:
        client, process = cluster.client("consumer")
        rng = Random(0)
        task = process.spawn(work(Coordinator(client, make_id=lambda size: rng.randbytes(size).hex(), service="shop"), client))
        assert cluster.run_until(task.done, 20 * SECOND), "the consumer receives no more messages"
        return task.result()
