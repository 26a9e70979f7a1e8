"""A step that ends after another process has compensated it is compensated again, even if its own process cannot finish that."""

import asyncio

import pytest

from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import QUIET
from quorate.transactions import Coordinator, Outcome, branch_key


class Airline:
    def __init__(self) -> None:
        self.bookings, self.cancellations, self.is_down = set(), [], False

    def join(self, cluster, name):
        client, process = cluster.client(name)
        coordinator = Coordinator(client, service="trips")

        @coordinator.action
        async def book():
            await asyncio.sleep(40)
            self.bookings.add(branch_key())
            return "12A"

        @book.cancel
        async def cancel(*, result):
            self.cancellations.append(result)
            if self.is_down:
                raise ConnectionError
            self.bookings.discard(branch_key())

        cluster.run(process.spawn(coordinator.__aenter__()))
        return coordinator, process, book


@pytest.mark.parametrize("ending", ["stays", "leaves", "crashes"])
def test_a_failing_second_compensation_is_retried_with_its_key_and_result_if_the_process(ending):
    with quiet_cluster(1) as cluster:
        airline = Airline()
        coordinator, process, book = airline.join(cluster, "late")
        airline.join(cluster, "peer")

        async def travel():
            with pytest.raises(QuorateError):
                async with coordinator.begin(timeout=60) as tx:
                    await book()
            return tx.gid

        travelling = process.spawn(travel())
        cluster.run_for(SECOND)
        links = [link for node in ("n1", "n2", "n3") for link in ((node, "late"), ("late", node))]
        cluster.cut(links)
        assert cluster.run_until(lambda: airline.bookings, 60 * SECOND)
        assert [None] == airline.cancellations
        airline.is_down = True
        cluster.set(links, QUIET)
        gid = cluster.run(travelling)
        cluster.run_for(10 * SECOND)
        assert Outcome.ROLLING_BACK is cluster.run(process.spawn(coordinator.outcome(gid)))
        if ending == "leaves":
            cluster.run(process.spawn(coordinator.__aexit__(None, None, None)))
        elif ending == "crashes":
            cluster.streams.died(process, power_loss=False)
            process.kill()
        airline.is_down = False

        assert cluster.run_until(lambda: not airline.bookings, 120 * SECOND)
        assert "12A" == airline.cancellations[-1]
        if ending == "stays":
            assert Outcome.ROLLED_BACK is cluster.run(process.spawn(coordinator.outcome(gid)))
