"""A backup of a survivor's disk whose log has a gap, or votes for values of earlier ballots."""

import asyncio
import json
import subprocess
import sys
from io import BytesIO
from pathlib import Path

import pytest

from quorate.cluster.backup.disk import take_from_disk
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import WrongDirectory
from quorate.protocols.core import Entry
from quorate.protocols.core.values import proposed_again
from tests.support.cluster.backup.log_entries import put, vote


@pytest.mark.parametrize("engine", ["multipaxos", pytest.param("fastpaxos", marks=pytest.mark.full)])
def test_a_log_counts_up_to_its_first_gap_and_the_command_says_so(tmp_path: Path, engine: str) -> None:
    asyncio.run(vote(tmp_path / "data", engine, *map(put, (1, 2, 4, 5))))
    command = [Path(sys.executable).with_name("quorate"), "backup", tmp_path / "backup", "--data", tmp_path / "data", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)

    assert "Group default: omitted 2 votes after the first gap in its log." in done.stderr
    assert [2] == [group["index"] for group in json.loads(done.stdout)["groups"]]
    assert "`quorate backup merge OUT FILE...`" in done.stderr


@pytest.mark.parametrize(
    ("votes", "term"),
    [
        pytest.param([put(1), proposed_again(put(2), 2)], 1, id="catching up"),
        pytest.param([put(1, 2), proposed_again(put(2), 2)], 2, id="after a value of the ballot"),
        pytest.param([put(1, 2), put(2)], 1, id="a vote that was not replaced"),
    ],
)
def test_a_ballot_counts_as_the_term_only_with_a_value_of_its_own(tmp_path: Path, votes: list[Entry], term: int) -> None:
    asyncio.run(vote(tmp_path, "multipaxos", *votes))

    taken = take_from_disk(tmp_path, BytesIO().write, None, taken_unix_ms=0)

    assert [(term, 2)] == [(group.term, group.index) for group in taken.groups]


def test_a_disk_without_the_default_group_gives_no_empty_backup(tmp_path: Path) -> None:
    async def begin_log() -> None:
        with DataDirectory.open(tmp_path, cluster="shop", node="n1", engine="raft") as directory:
            directory.close_journal(directory.open_journal(asyncio.get_running_loop()))

    asyncio.run(begin_log())

    with pytest.raises(WrongDirectory, match="contains no data to back up"):
        take_from_disk(tmp_path, BytesIO().write, None, taken_unix_ms=0)
