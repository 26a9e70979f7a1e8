"""How a process ends and renews its subscriptions to the broker. Real nodes in virtual time."""

from contextlib import aclosing
from random import Random

import pytest

from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.transactions.application.api.coordinator import Coordinator


@pytest.mark.parametrize("acknowledges", [False, True])
def test_a_stalled_consumer_gives_up_its_prefetched_messages_and_can_resume(acknowledges: bool) -> None:
    async def work(coordinator: Coordinator) -> list[int]:
        bodies = []
        async with coordinator, aclosing(coordinator.messages("t", group="g", lease=1)) as stalled:
            for number in range(3):
                await coordinator.send("t", number)
            message = await anext(stalled)
            if acknowledges:
                bodies.append(message.body)
                await message.ack()
            async with aclosing(coordinator.messages("t", group="g")) as other:
                while len(bodies) < 3:
                    message = await anext(other)
                    bodies.append(message.body)
                    await message.ack()
            await coordinator.send("t", 3)
            return [*sorted(bodies), (await anext(stalled)).body]

    with quiet_cluster(1, RunSettings(groups=2)) as cluster:
        client, process = cluster.client("consumer")
        rng = Random(0)
        task = process.spawn(work(Coordinator(client, make_id=lambda size: rng.randbytes(size).hex(), service="shop")))
        assert cluster.run_until(task.done, 20 * SECOND), "the stalled consumer keeps its messages"
        assert [0, 1, 2, 3] == task.result()
