"""What the releases 799a95c (fixtures/released) and 512c06d (fixtures/format2) stored opens, goes on, and means what it meant there."""

import json
import shutil
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.journal import JournalOptions
from quorate.cluster.storage.snapshots import SnapshotStore
from quorate.protocols.core import Kind
from tests.contracts.machine import image, restore
from tests.support.cluster.node.single_node import alone, running
from tests.support.cluster.storage.world import HandLoop
from tests.support.waiting import PATIENCE_S

RELEASED = Path(__file__).parent / "fixtures" / "released"


def test_its_log_gives_the_same_state_though_it_holds_an_unknown_command(tmp_path: Path) -> None:
    shutil.copytree(RELEASED / "data", tmp_path / "data")
    with DataDirectory.open(tmp_path / "data", cluster="released", node="n1", engine="raft") as directory:
        journal = directory.open_journal(HandLoop(), JournalOptions(threads=False))
        recovered = journal.group("default").load()
        snapshot = recovered.snapshot
        assert snapshot is not None
        machine = restore(GroupMachine(KeyValueMachine()), list(SnapshotStore(directory.snapshots_path("default")).read(snapshot)))
        for entry in recovered.entries:
            if snapshot.index < entry.index <= 5 and entry.kind == Kind.COMMAND:
                machine.apply(entry)
        directory.close_journal(journal)

    assert (RELEASED / "image").read_bytes() == image(machine)[16:]


@pytest.mark.parametrize("fixture", ["released", "format2"])
async def test_a_node_goes_on_with_it_and_raises_its_format_when_the_upgrade_is_finished(tmp_path: Path, fixture: str) -> None:
    shutil.copytree(RELEASED.with_name(fixture) / "data", tmp_path / "data")
    config = alone(tmp_path, cluster="released", groups=["orders"])
    for stored_format in (2, 4):
        async with running(config) as n1, connect(config.client.listen) as client:
            values = [await client.get("before"), await client.get("after"), await client.group("orders").get("order")]
            await client.put("new", "1")
            assert await client.group("_transactions").members(timeout=PATIENCE_S)
            assert stored_format == json.loads((tmp_path / "data" / "identity.json").read_text())["format"]
            assert (stored_format == 2) == any(fact.label == "upgrade" for fact in n1.node.facts())
            await client.call("finish_upgrade")

        assert ["the snapshot", "the snapshot", "1"] == [value and value.text for value in values]
