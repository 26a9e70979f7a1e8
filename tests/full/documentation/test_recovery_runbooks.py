"""The runbooks for damaged, copied and reverted directories, followed literally on real processes from the fault to a healthy cluster."""

import asyncio
import json
import shutil

import pytest

from quorate import BadRequest, embedded
from quorate.cluster.storage.errors import DamagedLog, DirectoryInUse, WrongDirectory
from quorate.transactions import Coordinator
from tests.support.cluster.small_logs import put_many
from tests.support.documentation.runbooks import COUNT, Operator, damage, fill, operator
from tests.support.documentation.tours import exported
from tests.support.ports import reserved_port
from tests.support.waiting import until

__all__ = ["operator"]
pytestmark = [pytest.mark.timeout(600)]


@pytest.mark.exhaustive(keep=1)
@pytest.mark.every_engine
@pytest.mark.runbook("A majority is lost", "All data is lost")
async def test_a_majority_is_lost(operator: Operator, engine: str) -> None:
    cluster = await operator.create(engine)
    cluster.stop()
    damage(cluster.data_path("n1"), 5)
    damage(cluster.data_path("n2"), 15)
    cluster.wipe("n3")
    cluster.start()
    await operator.status_with("recover DIR...")
    await until(cluster.data_path("n3").exists, "the wiped node has started")
    cluster.stop()
    assert not list(cluster.directory.path.glob("*/data/damaged"))

    for name in cluster.names:
        operator.follow("A majority is lost", node=name)
    assert "may be lost" in operator.follow("A majority is lost", 1, answer="n", codes=(5,))
    assert not list(operator.folder.glob("recovered.*"))
    operator.follow("A majority is lost", 1, answer="y")
    operator.environment["BACKUP"] = "recovered.backup"
    for name in cluster.names:
        operator.follow("All data is lost", node=name)
    cluster.start()

    await operator.check_healthy()
    operator.follow("All data is lost", 1)


@pytest.mark.exhaustive(keep=1)
@pytest.mark.every_engine
async def test_directories_that_are_copied_in_two_passes_serve_all_keys(operator: Operator, engine: str) -> None:
    cluster = await operator.create(engine)
    for name in cluster.names:
        operator.run(f"cp -aT {cluster.data_path(name)} {name}")
    while any(cluster.directory.path.glob("*/data/wal/segment-000000000[12].wal")):
        await put_many(cluster, "filler", 200)
    cluster.stop()
    for name in cluster.names:
        operator.run(f"DATA={cluster.data_path(name)}; cp -aT $DATA {name} && rm -r $DATA && mv {name} $DATA", codes=[0])
    cluster.start()

    await operator.check_healthy()
    assert "one of several members" in operator.run(f"quorate backup running.backup --data {cluster.data_path('n1')}", codes=[5])


@pytest.mark.exhaustive(keep=1)
@pytest.mark.every_engine
@pytest.mark.runbook("A node has lost writes", "One disk is lost")
async def test_a_node_is_reverted_twice_then_moves_with_damage_and_then_exits(operator: Operator, engine: str) -> None:
    cluster = await operator.create(engine, tls=True)
    data = cluster.data_path("n2")
    cluster.stop("n2")
    snapshot = shutil.copytree(data, operator.folder / "snapshot")
    cluster.start("n2")
    await operator.check_healthy()
    for _ in range(2):
        cluster.kill("n2")
        shutil.rmtree(data)
        shutil.copytree(snapshot, data)
        cluster.start("n2")
        await operator.check_healthy()

    cluster.stop("n2")
    damage(data, 5)
    cluster.configure("n2", {"peer": {"listen": f"127.0.0.1:{reserved_port()}"}})
    cluster.start("n2")
    await operator.status_with("member move")
    status = " ".join(operator.follow("A node has lost writes", codes=(0, 1, 3)).split())
    assert not (data / "damaged").exists() and "member replace" not in status
    operator.take_advice(status, "member move")
    await operator.check_healthy()

    cluster.stop("n2")
    (data / "state.json").write_text("damaged")
    assert "member replace" in operator.run(f"quorate node --config {cluster.directory.config_path('n2')}", codes=[1])
    data.rename(operator.folder / "remains")
    cluster.start("n2")
    await operator.status_with("other disk")
    operator.follow("One disk is lost", node="n2")
    await operator.check_healthy()


@pytest.mark.runbook("A node is cloned")
async def test_missing_files_are_put_back_and_a_clone_is_deleted(operator: Operator, engine: str) -> None:
    cluster = await operator.create(engine)
    cluster.stop()
    clone = shutil.copytree(cluster.data_path("n2"), operator.folder / "clone")
    for name in cluster.names:
        (cluster.data_path(name) / "wal").rename(operator.folder / name)
    cluster.start()
    await operator.status_with("the log has no segments")
    cluster.stop()
    for name in cluster.names:
        (operator.folder / name).rename(cluster.data_path(name) / "wal")
    cluster.start()
    await operator.check_healthy()

    ports = " ".join(f"--set {port}.listen=127.0.0.1:{reserved_port()}" for port in ("peer", "client", "http"))
    assert "is a copy" in operator.run(f"quorate node --config {cluster.directory.config_path('n2')} --data {clone} {ports}", codes=[1])
    assert "Two processes" in operator.follow("A node is cloned", codes=(0, 1))
    shutil.rmtree(clone)
    await operator.check_healthy()


async def test_a_sound_node_returns_after_a_disk_from_a_copy_of_the_cluster_has_accused_it(operator: Operator, engine: str) -> None:
    cluster = await operator.create(engine)
    cluster.stop()
    sound = {name: shutil.copytree(cluster.data_path(name), operator.folder / name) for name in ("n2", "n3")}
    cluster.start()
    await operator.check_healthy()
    cluster.stop()
    for name, directory in sound.items():
        cluster.wipe(name)
        directory.rename(cluster.data_path(name))
    cluster.start("n1", "n2")
    await operator.status_with("is an older copy")

    cluster.stop()
    (cluster.data_path("n2") / "quarantine.json").unlink()
    cluster.data_path("n1").rename(operator.folder / "remains")
    cluster.start()
    await operator.status_with("other disk")
    operator.follow("One disk is lost", node="n1")
    await operator.check_healthy()


@pytest.mark.exhaustive(keep=1)
@pytest.mark.every_engine
@pytest.mark.runbook("The only node is damaged")
async def test_the_only_node_is_damaged_and_then_restored(operator: Operator, engine: str) -> None:
    cluster = await operator.create(engine, nodes=1)
    operator.follow("Embedded and single nodes", node="n1")
    cluster.stop()
    damage(cluster.data_path("n1"), 17)
    assert "quorate recover" in operator.run("quorate node --config $CONFIG", codes=[1])
    assert "are lost" in operator.take_advice(operator.run("quorate backup part.backup --data $DATA", codes=[5]), "recover")
    assert "are lost" in operator.run("quorate backup part.backup --data $DATA --accept-loss", codes=[0])
    assert "--accept-loss" in operator.run("quorate recover $DATA --into new </dev/null", codes=[5])
    assert "must stay unchanged" in operator.run("quorate recover $DATA --into $DATA", codes=[2])
    assert json.loads(operator.run("quorate recover $DATA --json", codes=[0]))["losses"]

    operator.follow("The only node is damaged", answer="y")
    cluster.start()
    await operator.check_healthy(17)

    cluster.stop()
    cluster.wipe("n1")
    operator.follow("Embedded and single nodes", 1)
    cluster.start()
    await operator.check_healthy()


async def test_an_embedded_node_is_damaged_and_then_restored(operator: Operator) -> None:
    operator.environment["DATA"] = str(data := operator.folder / ".quorate")
    async with embedded(data) as client:
        await fill(client)
        await asyncio.to_thread(operator.follow, "Embedded and single nodes")
        revision = (await client.put("later", "1")).revision
    damage(data, 17)
    with pytest.raises(DamagedLog, match="embedded node, run `quorate recover"):
        await embedded(data).start()

    for title, number, count in (("The only node is damaged", 0, 17), ("Embedded and single nodes", 1, COUNT)):
        operator.follow(title, number, answer="y")
        async with embedded(data) as client:
            assert count == len((await client.range()).items)
            assert revision < (revision := (await client.put("later", "2")).revision)
        shutil.rmtree(data)
    operator.run("quorate up --from node.backup --nodes 3 --detach", codes=[0])
    assert "<value 19>" == operator.run("quorate get key19", codes=[0])


async def test_an_embedded_coordinator_moves_to_several_workers(operator: Operator) -> None:
    def worker(endpoints: str | None = None, data: str = ".quorate") -> Coordinator:
        coordinator = Coordinator(endpoints, data=operator.folder / data)
        coordinator.database("shop", f"sqlite+aiosqlite:///{operator.folder}/shop.db", mode="local")
        return coordinator

    async with worker():
        with pytest.raises(DirectoryInUse) as refusal:
            await worker().__aenter__()
        assert "stop that program" in operator.run("quorate up --from .quorate --detach", codes=[5])
    with pytest.raises(BadRequest, match="quorate up --from"):
        await worker(data="other").__aenter__()

    endpoints = exported(operator.take_advice(str(refusal.value), "up --from", "--detach"))["QUORATE_ENDPOINTS"]

    async with worker(endpoints) as one, worker(endpoints) as other:
        for coordinator in (one, other):
            async with coordinator.begin():
                pass
    with pytest.raises(WrongDirectory, match="has moved to the cluster"):
        await worker().__aenter__()
    assert "already has one" in operator.run("quorate up --from .quorate --detach", codes=[2])
    assert "has moved" in operator.run("quorate up --from .quorate --data second --detach", codes=[5])
