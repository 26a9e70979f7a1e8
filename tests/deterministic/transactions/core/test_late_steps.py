"""A step that ends after another process has compensated it is compensated again, even if its own process cannot finish that."""

import asyncio
from contextlib import suppress

import pytest

from quorate.errors import QuorateError
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import QUIET
from quorate.transactions import Coordinator, Outcome, branch_key
from tests.support.seeds import first_in_gate

PADDING = "x" * 34_000
"""An argument and a result of this size do not fit into one command."""
LINKS = [link for node in ("n1", "n2", "n3") for link in ((node, "late"), ("late", node))]


class Airline:
    """An external service whose trouble only affects the cancellation of an existing booking."""

    def __init__(self, trouble) -> None:
        self.bookings, self.results, self.trouble = set(), [], trouble

    def join(self, cluster, name):
        client, process = cluster.client(name)
        coordinator = Coordinator(client, service="trips")

        @coordinator.action
        async def book(duration_s, ticket):
            await asyncio.sleep(duration_s)
            self.bookings.add(branch_key())
            return ticket

        @book.cancel
        async def cancel(duration_s, ticket, *, result):
            if branch_key() in self.bookings:
                if self.trouble:
                    await asyncio.sleep(20 if self.trouble == "hangs" else 0)
                    raise ConnectionError
                self.results.append(result)
                self.bookings.remove(branch_key())

        cluster.run(process.spawn(coordinator.__aenter__()))
        return coordinator, process, book


@pytest.mark.parametrize("ending", first_in_gate(["crashes", "stays", "leaves"]))
@pytest.mark.parametrize("trouble", first_in_gate(["hangs", "fails"]))
@pytest.mark.parametrize("role", ["initiator", "joined"])
def test_a_second_compensation_is_retried_with_its_key_and_result(role, trouble, ending):
    with quiet_cluster(1) as cluster:
        airline = Airline(trouble)
        coordinator, process, book = airline.join(cluster, "late")
        peer, peer_process, _ = airline.join(cluster, "peer")
        gids, tasks = [], []

        async def travel(block):
            with suppress(QuorateError):
                async with block as tx:
                    gids.append(tx.gid)
                    await asyncio.gather(book(20, PADDING), book(15, PADDING), return_exceptions=True)

        async def call():
            with suppress(LookupError):
                async with peer.begin(timeout=200) as tx:
                    tasks.append(process.spawn(travel(coordinator.join(await tx.invite()))))
                    await asyncio.sleep(3)
                    raise LookupError

        async def begin():
            await travel(coordinator.begin(timeout=200))

        tasks.append(peer_process.spawn(call()) if role == "joined" else process.spawn(begin()))
        cluster.run_for(SECOND)
        cluster.cut(LINKS)
        cluster.run_for(9 * SECOND)
        cluster.set(LINKS, QUIET)
        cluster.run_for(13 * SECOND)
        assert 2 == len(airline.bookings)
        assert Outcome.ROLLING_BACK is cluster.run(process.spawn(coordinator.outcome(gids[0], timeout=1)))
        if ending == "leaves":
            cluster.run(process.spawn(coordinator.__aexit__(None, None, None)))
        elif ending == "crashes":
            cluster.streams.died(process, power_loss=False)
            process.kill()
        airline.trouble = ""

        assert cluster.run_until(lambda: not airline.bookings, 120 * SECOND)
        assert [PADDING, PADDING] == airline.results
        if ending == "stays":
            assert Outcome.ROLLED_BACK is cluster.run(process.spawn(coordinator.outcome(gids[0])))
