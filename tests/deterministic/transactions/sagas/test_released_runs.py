"""The runs that release fd22ae7b has stored continue unchanged, and the new features wait for the end of the upgrade."""

import asyncio
from pathlib import Path

import pytest
from msgpack import unpackb

from quorate.errors import BadRequest
from quorate.protocols.core import Entry, Kind
from quorate.transactions.coordinator.machine import CoordinatorMachine
from quorate.transactions.records import GROUP
from quorate.transactions.sagas.commands import Intervention
from quorate.transactions.sagas.records import SAGA_VERSION, WORKFLOW_VERSION
from tests.deterministic.transactions.sagas.commands import snapshot
from tests.deterministic.transactions.sagas.fixtures.make import IDS, order
from tests.deterministic.transactions.sagas.service import Service, reached, shop
from tests.support.transactions.simulated_shop import simulated

__all__ = ["shop"]
ENTRIES, SNAPSHOT = unpackb((Path(__file__).parent / "fixtures/fd22ae7b.msgpack").read_bytes())


def test_the_log_and_the_snapshot_give_the_bytes_that_the_release_has_written():
    replayed, restored = CoordinatorMachine(), CoordinatorMachine()
    replayed.version = SAGA_VERSION
    for index, data in enumerate(ENTRIES):
        replayed.apply(Entry(index, 1, 1, Kind.COMMAND, data))
    list(restored.restore([SNAPSHOT]))

    assert SNAPSHOT == snapshot(replayed) == snapshot(restored)


@pytest.mark.parametrize("version", [SAGA_VERSION, WORKFLOW_VERSION])
@simulated
async def test_stored_runs_continue(shop, version):
    [machine], stored = [each.machine for each in shop.cluster.replicas(GROUP)], CoordinatorMachine()
    list(stored.restore([SNAPSHOT]))
    machine.version, shop.function = version, order(shop)
    for run in stored.runs:
        machine.runs.put(run._replace(runner=run.runner and "old.1"))
    async with shop.coordinator, shop.coordinator.run_sagas():
        runs = {id: shop.order.get(id) for id in IDS}
        for id, run in runs.items():
            await run.signal("paid", "early" if id in ("sleeping", "ended") else "late")
        await reached(runs["stuck"], "stuck")
        await shop.log.intervene("shop/order/stuck", Intervention.RETRY)
        results = {id: await run.result(timeout=30) for id, run in runs.items()}

    assert {
        **{id: (f"old {id}", 5, "late") for id in ("waiting", "committed")},
        **{id: (id, 6, "late") for id in ("retrying", "running", "ready")},
        "sleeping": ("old sleeping", 6, "early"),
        "refused": ("sold out", 5, "late"),
        "stuck": ("old stuck", 6, "late"),
        "ended": ("old ended", 5, "early"),
    } == results
    assert (3, 4 if version == SAGA_VERSION else 5) == (len(shop.calls), snapshot(machine)[1])


@simulated
async def test_the_new_features_name_the_unfinished_upgrade(shop):
    next(shop.cluster.replicas(GROUP)).machine.version = SAGA_VERSION
    limited, refused = Service(shop.client, concurrency=1), pytest.raises(BadRequest, match="quorate upgrade finish")
    long = shop.coordinator.saga("long", version=1, timeout=40 * 86_400)(asyncio.sleep)
    functions = {
        "receive": lambda saga: saga.receive("paid"),
        "attempt": lambda saga: saga.attempt(shop.book),
        "restart": shop.order.restart,
        "wait": lambda saga: saga.wait("paid", timeout=40 * 86_400),
    }
    async with shop.coordinator, shop.coordinator.run_sagas(), limited.coordinator:
        for id, function in functions.items():
            run = await shop.start(function, id)
            assert "quorate upgrade finish" in (await reached(run, "stuck")).reason
        for call in (
            lambda: run.signal("paid", id="1"),
            lambda: long.start("7"),
            lambda: shop.log.intervene("shop/order/wait", Intervention.FORCE),
            limited.coordinator.run_sagas().__aenter__,
        ):
            with refused:
                await call()
