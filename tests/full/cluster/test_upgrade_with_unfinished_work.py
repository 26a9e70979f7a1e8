"""Work that the latest release began is finished correctly after a rolling upgrade under load, on every engine."""

import asyncio
import json

import pytest

from quorate import Busy, Lock, connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.replicated_log import DEFAULT_GROUP, FIRST_OWN_GROUPS
from quorate.protocols.engines import ENGINES
from quorate.transactions import Coordinator, Outcome
from quorate.transactions.model.administration import Administration
from tests.support.databases import postgresql
from tests.support.engines import MANUAL_FAILOVER
from tests.support.older_release import install_older_release
from tests.support.terminal import Terminal
from tests.support.transactions.services import new_stock, stock_of, until_ended
from tests.support.upgrades import hosts, older_program, states
from tests.support.waiting import PATIENCE_S, until
from tests.support.workload import Workload

__all__ = ["postgresql"]
pytestmark = [pytest.mark.failover, pytest.mark.timeout(300)]

RESERVED = "reserved by the older release"
UNFINISHED_WORK = """
import asyncio, json, sys
from contextlib import suppress
import quorate
from quorate.transactions import Coordinator
from sqlalchemy import text

endpoints, *urls = sys.argv[1:]
coordinator = Coordinator(endpoints, service="older")
databases = [coordinator.database(f"stock{i}", url, mode="at" if url.startswith("sqlite") else "xa") for i, url in enumerate(urls)]
gids, reached, upgraded, confirming = {}, asyncio.Barrier(4), asyncio.Event(), asyncio.Event()

@coordinator.action
async def book(): ...

@book.cancel
async def cancel_booking(): ...

@book.confirm
async def confirm_booking():
    confirming.set()
    await upgraded.wait()

@coordinator.action
async def reserve():
    return "reserved by the older release"

@reserve.cancel
async def release(*, result): ...

@coordinator.saga("order", version=1)
async def order(saga):
    return [await reserve(), await saga.wait("paid")]

async def start_waiting(id):
    run = await order.start(id)
    while (await run.status()).state in ("ready", "running"):
        await asyncio.sleep(0.05)

async def decided():
    async with coordinator.begin(timeout=300) as tx:
        await book()
        gids["decided"] = tx.gid
        await reached.wait()

async def undecided(name, changed):
    with suppress(ZeroDivisionError):
        async with coordinator.begin(timeout=300) as tx:
            for database in changed:
                async with database.session() as session:
                    await session.execute(text("UPDATE stock SET n = n - 3"))
            gids[name] = tx.gid
            await reached.wait()
            await upgraded.wait()
            if name == "undone":
                raise ZeroDivisionError

async def main():
    async with quorate.connect(endpoints, timeout=60) as client, coordinator, coordinator.run_sagas():
        await asyncio.gather(*map(start_waiting, ["n1", "n2", "n3", "finished", "inherited", "cancelled"]))
        async with quorate.Lock("held", on=client, ttl=60) as grant:
            work = asyncio.gather(decided(), undecided("kept", databases[:2]), undecided("undone", databases[2:]))
            await reached.wait()
            await confirming.wait()
            print(quorate.__file__, json.dumps(gids), sep="\\n", flush=True)
            await asyncio.to_thread(sys.stdin.readline)
            upgraded.set()
            await work
            print(grant.token, flush=True)
        await asyncio.Event().wait()

asyncio.run(main())
"""


class Orders:
    """This release's declaration of the older program's saga."""

    def __init__(self, endpoints: str) -> None:
        self.coordinator, self.released = Coordinator(endpoints, service="older"), []

        @self.coordinator.action
        async def reserve() -> str:
            return "reserved again"

        @reserve.cancel
        async def release(*, result: str | None) -> None:
            self.released.append(result)

        @self.coordinator.saga("order", version=1)
        async def order(saga) -> list[str]:
            return [await reserve(), await saga.wait("paid")]

        self.saga = order

    async def pay(self, id: str) -> None:
        run = self.saga.get(id)
        await run.signal("paid", id)
        assert [RESERVED, id] == await run.result(timeout=PATIENCE_S)


async def finish_the_remaining_runs(cluster: LocalCluster) -> None:
    """The older program has been killed, and the runs also have to survive the crash of all nodes."""
    await asyncio.to_thread(cluster.kill, *cluster.names)
    cluster.start()
    await asyncio.to_thread(cluster.wait_ready, timeout_s=PATIENCE_S)
    orders = Orders(cluster.endpoints)
    async with orders.coordinator, orders.coordinator.run_sagas():
        await orders.pay("inherited")
        await orders.saga.get("cancelled").cancel()
        await until(lambda: orders.released, "the step is compensated")
    assert {RESERVED} == set(orders.released)


@pytest.mark.parametrize("engine", [name for name in ENGINES if name not in MANUAL_FAILOVER])
async def test_waiting_sagas_unfinished_transactions_and_a_held_lock_survive_an_upgrade_under_load(tmp_path, engine, postgresql):
    """A program of the latest release holds a lock, two undecided transactions and one in its second phase until after the finish.

    It also executes waiting sagas, of which one is signalled after each step of the upgrade.
    """
    older, quorate = install_older_release(tmp_path / "older"), Terminal(tmp_path / "nodes")
    urls = [await new_stock(server, tmp_path, name) for name in ("kept", "undone") for server in (None, postgresql)]
    with LocalCluster.create(tmp_path / "nodes", engine=engine) as cluster:
        cluster.start(environment=older)
        await until(lambda: hosts(cluster, *FIRST_OWN_GROUPS), "the older release serves", patience_s=90, blocking=True)
        orders = Orders(cluster.endpoints)
        async with (
            connect(cluster.endpoints, timeout=PATIENCE_S) as client,
            orders.coordinator,
            older_program(UNFINISHED_WORK, older, cluster.endpoints, *urls) as program,
            Workload(cluster.endpoints, writers=4, readers=1) as load,
        ):
            gids = json.loads(await program.stdout.readline())
            for group in DEFAULT_GROUP, *FIRST_OWN_GROUPS:  # n1 starts from snapshots, and the other nodes replay their logs.
                await client.group(group).snapshot(cluster.client_address("n1"))
            for name in cluster.names:
                await asyncio.to_thread(cluster.stop, name)
                cluster.start(name)
                await asyncio.to_thread(cluster.wait_ready, *cluster.names, timeout_s=PATIENCE_S)
                await load.progress(50)
                await orders.pay(name)
            assert {"finished": True} == await asyncio.to_thread(quorate.json, "upgrade", "finish")
            await until(lambda: ["finished"] * 3 == states(quorate), "all have finished", blocking=True)
            assert None not in [await Administration(client).show(gid) for gid in gids.values()]
            await orders.pay("finished")
            with pytest.raises(Busy):
                await Lock("held", on=client, timeout=0).acquire()

            program.stdin.write(b"upgraded\n")
            async with Lock("held", on=client, timeout=PATIENCE_S) as grant:
                assert int(await program.stdout.readline()) < grant.token
            outcomes = {name: await until_ended(client, gid) for name, gid in gids.items()}
            assert {"decided": Outcome.COMMITTED, "kept": Outcome.COMMITTED, "undone": Outcome.ROLLED_BACK} == outcomes
            assert [7, 7, 10, 10] == [await stock_of(url) for url in urls]
            assert load.writers == len(load.counters), "a write failed"
        assert [] == await load.verify()
        await finish_the_remaining_runs(cluster)
