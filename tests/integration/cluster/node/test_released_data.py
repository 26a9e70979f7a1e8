"""Data that earlier releases stored can be opened and has the same meaning as it had in those releases.

The fixtures come from the commits 799a95c (`released`), 512c06d (`format2`), 29d1e7e (`format3`), 108a68b3 (`format4`), 7f293b63
(`format5`), fd22ae7b (`format6`) and a72fa86d (`format7`). A directory whose upgrade was never finished has the format of an earlier
release. The make.py in each folder describes the contents, and that of `format4` also made the later ones.
"""

import json
import shutil
from io import BytesIO
from pathlib import Path

import pytest

from quorate import Client, connect
from quorate.cluster.backup.copies import Source
from quorate.cluster.backup.disk import take_from_disk
from quorate.cluster.backup.rescue import rescue
from quorate.cluster.backup.restoring import restore as restore_backup
from quorate.cluster.node import engines
from quorate.cluster.node.node import Node
from quorate.cluster.node.services import KEYVALUE, groups_of_services, make_machine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.storage.metadata import FORMAT
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.protocols.core import Kind
from quorate.transactions import Coordinator
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.errors import Outcome
from quorate.transactions.model.records import began_ms
from tests.contracts.machine import image, restore
from tests.support.cluster.node.single_node import alone, running
from tests.support.cluster.storage.world import ManualLoop
from tests.support.seeds import first_in_gate
from tests.support.waiting import PATIENCE_S, until

FIXTURES = Path(__file__).parent / "fixtures"
DIRECTORY_FORMATS = {"released": 2, "format2": 2, "format3": 3, "format4": 4, "format5": 5, "format6": 6, "format7": 7}
KEYS_OF_29D1E7E = {b"before": b"the snapshot", b"after": b"the snapshot", b"leased": b"1", b"swapped": b"2"}
MISTYPED_ID = "9f1c2e7ab04d4c55a3e86f0d1b7c4e21"


def replayed(tmp_path: Path, fixture: str, group: str, last_index: int | None = None) -> GroupMachine:
    """Returns the state of a group after its snapshot and its log, up to `last_index` if that is given."""
    shutil.copytree(FIXTURES / fixture / "data", tmp_path / group)
    engines.load("raft")  # The log cannot be decoded without the records of its engine.
    machine = GroupMachine(make_machine(groups_of_services().get(group, KEYVALUE.name)))
    with DataDirectory.open(tmp_path / group, cluster="released", node="n1", engine="raft") as directory:
        journal = directory.open_journal(ManualLoop(), JournalOptions(threads=False))
        recovered = journal.group(group).load()
        if (snapshot := recovered.snapshot) is not None:
            restore(machine, list(SnapshotStore(directory.snapshots_path(group)).read(snapshot)))
        for entry in recovered.entries:
            if (snapshot.index if snapshot else 0) < entry.index <= (last_index or entry.index) and entry.kind == Kind.COMMAND:
                machine.apply(entry)
        directory.close_journal(journal)
    return machine


def versions(node: Node) -> set[int]:
    return {replica.applier.machine.version for replica in node.replicas}


async def roll_back_restored(client: Client, fixture: str) -> None:
    """Checks that the undecided transactions of a restored backup wait for an operator, and rolls them back as the operator would."""
    log = Administration(client)
    undecided = sorted(gids["undecided"] for gids in json.loads((FIXTURES / fixture / "gids.json").read_text()).values())
    assert undecided == sorted([each.gid async for each in log.unfinished(timeout=PATIENCE_S) if each.is_restored])
    for gid in undecided:
        await log.decide(gid, commit=False, timeout=PATIENCE_S)


async def check_transactions(node: Node, client: Client, fixture: str) -> None:
    """Checks the keys and the transactions once the undecided transactions, whose deadlines have passed, have been rolled back."""
    keys, coordinator, topics = (node.replica(group).machine for group in ("default", "_transactions", "_topics"))
    await until(lambda: not keys.store.locks.branches and not topics.held, "the undecided transactions are rolled back")
    suffixes = ("", "/batched/0", "/batched/1", "/batched/2", "/committed")
    assert [name + suffix for name in ("after", "before") for suffix in suffixes] == [
        item.key.decode() for item in (await client.range()).items
    ]
    assert 2 == len(topics.topics["events"].messages)
    assert 2 == len(coordinator.locks), "the rows stay locked until their database has undone the changes"
    async with Coordinator(client) as tx:
        for gids in json.loads((FIXTURES / fixture / "gids.json").read_text()).values():
            assert [Outcome.COMMITTED, Outcome.ROLLING_BACK] == [await tx.outcome(gids[name]) for name in ("unconfirmed", "undecided")]


@pytest.mark.parametrize(("fixture", "last_index", "header_bytes"), [("released", 5, 16), ("format3", 14, 0)])
def test_replaying_the_log_gives_the_same_state(tmp_path: Path, fixture: str, last_index: int, header_bytes: int) -> None:
    """The log of 799a95c contains an unknown command, and the state of that release has no header with versions."""
    machine = replayed(tmp_path, fixture, "default", last_index)

    assert (FIXTURES / fixture / "image").read_bytes() == image(machine)[header_bytes:]


@pytest.mark.parametrize(("fixture", "format_before"), DIRECTORY_FORMATS.items())
async def test_a_node_opens_released_data_and_raises_its_format_when_the_upgrade_is_finished(
    tmp_path: Path, fixture: str, format_before: int
) -> None:
    shutil.copytree(FIXTURES / fixture / "data", tmp_path / "data")
    config = alone(tmp_path, cluster="released", groups=["orders"])
    for stored_format in (format_before, FORMAT):
        async with running(config) as n1, connect(config.client.listen) as client:
            values = [await client.get("before"), await client.get("after"), await client.group("orders").get("order")]
            await client.put("new", "1")
            assert await client.group("_transactions").members(timeout=PATIENCE_S)
            assert stored_format == json.loads((tmp_path / "data" / "identity.json").read_text())["format"]
            assert (stored_format == format_before) == any(fact.label == "upgrade" for fact in n1.node.facts())
            await client.call("finish_upgrade")

        assert ["the snapshot", "the snapshot", "1"] == [value and value.text for value in values]


@pytest.mark.parametrize("fixture", DIRECTORY_FORMATS)
@pytest.mark.parametrize("is_damaged", [False, True])
def test_all_groups_of_released_data_are_rescued(tmp_path: Path, fixture: str, is_damaged: bool) -> None:
    data, expected, rescued = shutil.copytree(FIXTURES / fixture / "data", tmp_path / "data"), BytesIO(), BytesIO()
    take_from_disk(data, expected.write, None, taken_unix_ms=0)
    if is_damaged:
        with min(data.glob("wal/segment-*")).open("r+b") as segment:
            segment.write(b"damaged")

    found = rescue([Source(str(data))], rescued.write, None, taken_unix_ms=0)

    assert (expected.getvalue(), is_damaged) == (rescued.getvalue(), bool(found.losses))


async def test_a_backup_of_29d1e7e_is_restored_as_a_cluster_that_needs_no_upgrade(tmp_path: Path) -> None:
    config = alone(tmp_path, groups=["orders"])
    with (FIXTURES / "format3" / "cluster.backup").open("rb") as file:
        restore_backup(file.read, file.name, config)

    async with running(config) as n1, connect(config.client.listen) as client:
        assert KEYS_OF_29D1E7E == {item.key: item.value for item in (await client.range()).items}
        assert b"1" == (await client.group("orders").get("order")).value
        assert (await client.lease_info((await client.get("leased")).lease)).id
        await until(lambda: COMMANDS_VERSION == n1.node.replica("default").applier.machine.version, "the log has the newest version")


@pytest.mark.parametrize("group", ["default", "orders", "_transactions", "_topics"])
@pytest.mark.parametrize("fixture", ["format4", "format5", "format6", "format7"])
def test_replaying_the_logs_of_all_groups_gives_the_same_state(tmp_path: Path, fixture: str, group: str) -> None:
    assert (FIXTURES / fixture / "images" / group).read_bytes() == image(replayed(tmp_path, fixture, group))


@pytest.mark.full  # A new leader waits for several seconds before it enforces deadlines.
@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize(("fixture", "version"), [("format4", 3), ("format5", 4), ("format6", 5), ("format7", 6)])
async def test_released_transactions_continue_and_survive_the_upgrade(tmp_path: Path, fixture: str, version: int, source: str) -> None:
    config = alone(tmp_path, cluster="released", groups=["orders"])
    if source == "directory":
        shutil.copytree(FIXTURES / fixture / "data", tmp_path / "data")
    else:
        with (FIXTURES / fixture / "cluster.backup").open("rb") as file:
            restore_backup(file.read, file.name, config)

    async with running(config) as n1, connect(config.client.listen, timeout=PATIENCE_S) as client:
        for group in ("_transactions", "_topics"):
            await client.group(group).members()
        if source == "directory":
            await check_transactions(n1.node, client, fixture)
            assert {version} == versions(n1.node)
            await client.call("finish_upgrade")
        await until(lambda: {COMMANDS_VERSION} == versions(n1.node), "all logs have the newest version")
        if source == "backup" and fixture != "format4":  # In a backup of 108a68b3 they expire, as they did in that release.
            await roll_back_restored(client, fixture)
        await check_transactions(n1.node, client, fixture)


@pytest.mark.parametrize("source", first_in_gate(["snapshot", "replay"]))
async def test_a_directory_whose_coordinator_has_forgotten_a_mistyped_id_recovers_when_it_is_upgraded(
    tmp_path: Path, source: str, monkeypatch
) -> None:
    monkeypatch.setattr("quorate.transactions.node.groups.UNKNOWN_TIMEOUT_S", 0.2)
    fixture = f"format4/mistyped_id/{source}"
    assert began_ms(MISTYPED_ID) == replayed(tmp_path, fixture, "_transactions").inner.outcomes.forgotten_ms
    assert 1 == len(replayed(tmp_path, fixture, "default").inner.store.locks.branches)
    shutil.copytree(FIXTURES / fixture / "data", tmp_path / "data")
    config = alone(tmp_path, cluster="released", groups=["orders"])

    async with running(config) as n1, connect(config.client.listen, timeout=PATIENCE_S) as client:
        await client.call("finish_upgrade")
        await until(lambda: {COMMANDS_VERSION} == versions(n1.node), "all logs have the newest version")

        assert [b"committed"] == [item.key for item in (await client.range()).items]
        await until(lambda: not n1.node.replica("default").machine.store.locks.branches, "the locked key has been released")
        coordinator = Coordinator(client)
        keys = coordinator.keys()
        async with coordinator:
            async with coordinator.begin():
                await keys.put("locked", "free")
            log = coordinator._log
            await log.begin(log.new_gid(), [], phases=2, lasts=PATIENCE_S)  # This is how a client of the older release begins.
