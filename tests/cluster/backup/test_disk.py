"""A backup of a survivor's disk whose log has a gap."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cluster.service import commands
from quorate.cluster.storage.directory import DataDirectory
from quorate.protocols.core import Effects, Entry, Kind
from quorate.protocols.sessions import plain


async def vote(data: Path, engine: str, *slots: int) -> None:
    with DataDirectory.open(data, cluster="old", node="n1", engine=engine) as directory:
        journal = directory.open_journal(asyncio.get_running_loop())
        for slot in slots:
            entry = Entry(slot, 1, 0, Kind.COMMAND, plain(commands.encode(commands.put("key", "value"))))
            journal.group("default").write(Effects(slot, entries=[entry]), lambda serial: None)
        directory.close_journal(journal)


@pytest.mark.parametrize("engine", ["multipaxos", pytest.param("fastpaxos", marks=pytest.mark.campaign)])
def test_a_log_counts_up_to_its_first_gap_and_the_command_says_so(tmp_path: Path, engine: str) -> None:
    asyncio.run(vote(tmp_path / "data", engine, 1, 2, 4, 5))
    command = [Path(sys.executable).with_name("quorate"), "backup", tmp_path / "backup", "--data", tmp_path / "data", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)

    assert "Group default: 2 votes after the first gap in its log left out." in done.stderr
    assert [2] == [group["index"] for group in json.loads(done.stdout)["groups"]]
