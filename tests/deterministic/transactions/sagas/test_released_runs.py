"""The runs that the releases fd22ae7b and a72fa86d have stored continue unchanged, and the new features wait for the end of the upgrade."""

import asyncio
from pathlib import Path

import pytest
from msgpack import unpackb

from quorate.errors import BadRequest
from quorate.protocols.core import Entry, Kind
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.sagas.commands import Intervention
from quorate.transactions.model.sagas.records import SAGA_VERSION, STRICT_VERSION, WORKFLOW_VERSION
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from tests.deterministic.transactions.sagas.commands import snapshot
from tests.deterministic.transactions.sagas.fixtures.make import IDS
from tests.deterministic.transactions.sagas.fixtures.make_workflows import WORKFLOW_IDS, declare_once, workflow
from tests.deterministic.transactions.sagas.service import Service, reached, shop
from tests.support.transactions.simulated_shop import simulated

__all__ = ["shop"]
RELEASES = {"fd22ae7b": SAGA_VERSION, "a72fa86d": WORKFLOW_VERSION}
SNAPSHOT_FORMATS = {SAGA_VERSION: 4, WORKFLOW_VERSION: 5, STRICT_VERSION: 6}


def stored_by(release):
    """Returns the entries of a release's log, and its snapshot after them."""
    return unpackb((Path(__file__).parent / f"fixtures/{release}.msgpack").read_bytes())


def load(shop, release, version):
    [machine], stored = [each.machine for each in shop.cluster.replicas(GROUP)], CoordinatorMachine()
    list(stored.restore([stored_by(release)[1]]))
    declare_once(shop)
    machine.version, shop.function = version, workflow(shop)
    for run in stored.runs:
        machine.runs.put(run._replace(worker=run.worker and "old.1"))
    return machine


@pytest.mark.parametrize("release", RELEASES)
def test_the_log_and_the_snapshot_give_the_bytes_that_the_release_has_written(release):
    entries, stored = stored_by(release)
    replayed, restored = CoordinatorMachine(), CoordinatorMachine()
    replayed.version = RELEASES[release]
    for index, data in enumerate(entries):
        replayed.apply(Entry(index, 1, 1, Kind.COMMAND, data))
    list(restored.restore([stored]))

    assert stored == snapshot(replayed) == snapshot(restored)


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize("release", RELEASES)
@simulated
async def test_stored_runs_continue(shop, release, is_upgraded):
    machine = load(shop, release, STRICT_VERSION if is_upgraded else RELEASES[release])
    is_oldest = release == "fd22ae7b"
    async with shop.coordinator, shop.coordinator.run_sagas():
        runs = {id: shop.order.get(id) for id in IDS}
        for id, run in runs.items():
            await run.signal("paid", "early" if id in ("sleeping", "ended") else "late")
        if is_oldest:  # Otherwise a new worker tries the run by itself.
            await reached(runs["stuck"], "stuck")
            await shop.log.intervene("shop/order/stuck", Intervention.RETRY)
        results = {id: await run.result(timeout=30) for id, run in runs.items()}

    assert {
        **{id: (f"old {id}", 5, "late") for id in ("waiting", "committed")},
        **{id: (id, 6, "late") for id in ("retrying", "running")},
        "ready": ("ready", 6, "late") if is_oldest else ("old ready", 5, "late"),
        "sleeping": ("old sleeping", 6, "early"),
        "refused": ("sold out", 5, "late"),
        "stuck": ("old stuck", 6, "late"),
        "ended": ("old ended", 5, "early"),
    } == results
    assert (3, SNAPSHOT_FORMATS[machine.version]) == (len(shop.calls), snapshot(machine)[1])


@pytest.mark.parametrize("version", [WORKFLOW_VERSION, STRICT_VERSION])
@simulated
async def test_stored_restarts_signal_ids_and_failures_continue(shop, version):
    load(shop, "a72fa86d", version)
    async with shop.coordinator, shop.coordinator.run_sagas():
        restarted, *waiting = runs = [shop.order.get(id) for id in WORKFLOW_IDS]
        for number in 1, 2, 3:
            await restarted.signal("event", number, id=str(number))
        for run in waiting:
            await run.signal("paid", "late")

        assert [(1, 2, 3), ({"flight": 7}, "late"), "late"] == [await run.result(timeout=30) for run in runs]
    assert {"book"} >= set(shop.calls), "the failed action is neither repeated nor compensated again"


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
