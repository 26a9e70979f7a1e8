"""Data that earlier releases stored can be opened and has the same meaning as it had in those releases.

The fixtures come from the commits 799a95c (`released`), 512c06d (`format2`) and 29d1e7e (`format3`). A directory of 29d1e7e whose upgrade
was never finished has format 2.
"""

import json
import shutil
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.backup.restoring import restore as restore_backup
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.node import engines
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.protocols.core import Kind
from tests.contracts.machine import image, restore
from tests.support.cluster.node.single_node import alone, running
from tests.support.cluster.storage.world import HandLoop
from tests.support.waiting import PATIENCE_S, until

FIXTURES = Path(__file__).parent / "fixtures"
KEYS_OF_29D1E7E = {b"before": b"the snapshot", b"after": b"the snapshot", b"leased": b"1", b"swapped": b"2"}


@pytest.mark.parametrize(("fixture", "last_index", "header_bytes"), [("released", 5, 16), ("format3", 14, 0)])
def test_replaying_the_log_gives_the_same_state(tmp_path: Path, fixture: str, last_index: int, header_bytes: int) -> None:
    """The log of 799a95c contains an unknown command, and the state of that release has no header with versions."""
    shutil.copytree(FIXTURES / fixture / "data", tmp_path / "data")
    engines.load("raft")  # The log cannot be decoded without the records of its engine.
    with DataDirectory.open(tmp_path / "data", cluster="released", node="n1", engine="raft") as directory:
        journal = directory.open_journal(HandLoop(), JournalOptions(threads=False))
        recovered = journal.group("default").load()
        snapshot = recovered.snapshot
        assert snapshot is not None
        machine = restore(GroupMachine(KeyValueMachine()), list(SnapshotStore(directory.snapshots_path("default")).read(snapshot)))
        for entry in recovered.entries:
            if snapshot.index < entry.index <= last_index and entry.kind == Kind.COMMAND:
                machine.apply(entry)
        directory.close_journal(journal)

    assert (FIXTURES / fixture / "image").read_bytes() == image(machine)[header_bytes:]


@pytest.mark.parametrize(("fixture", "format_before"), [("released", 2), ("format2", 2), ("format3", 3)])
async def test_a_node_goes_on_with_it_and_raises_its_format_when_the_upgrade_is_finished(
    tmp_path: Path, fixture: str, format_before: int
) -> None:
    shutil.copytree(FIXTURES / fixture / "data", tmp_path / "data")
    config = alone(tmp_path, cluster="released", groups=["orders"])
    for stored_format in (format_before, 4):
        async with running(config) as n1, connect(config.client.listen) as client:
            values = [await client.get("before"), await client.get("after"), await client.group("orders").get("order")]
            await client.put("new", "1")
            assert await client.group("_transactions").members(timeout=PATIENCE_S)
            assert stored_format == json.loads((tmp_path / "data" / "identity.json").read_text())["format"]
            assert (stored_format == format_before) == any(fact.label == "upgrade" for fact in n1.node.facts())
            await client.call("finish_upgrade")

        assert ["the snapshot", "the snapshot", "1"] == [value and value.text for value in values]


async def test_a_backup_of_29d1e7e_is_restored_as_a_cluster_that_needs_no_upgrade(tmp_path: Path) -> None:
    config = alone(tmp_path, groups=["orders"])
    with (FIXTURES / "format3" / "cluster.backup").open("rb") as file:
        restore_backup(file.read, file.name, config)

    async with running(config) as n1, connect(config.client.listen) as client:
        assert KEYS_OF_29D1E7E == {item.key: item.value for item in (await client.range()).items}
        assert b"1" == (await client.group("orders").get("order")).value
        assert (await client.lease_info((await client.get("leased")).lease)).id
        await until(lambda: COMMANDS_VERSION == n1.node.replica("default").applier.machine.version, "the log has the newest version")
