"""`quorate backup merge`: each group from the backup that is furthest in it."""

import asyncio
import json
import os
from dataclasses import replace
from pathlib import Path

import pytest

from quorate.cluster.backup.verification import verify
from quorate.cluster.kv_api import commands
from quorate.cluster.storage.backups import BackupHeader
from quorate.cluster.storage.directory import DataDirectory
from quorate.protocols.core import Effects, Entry, Kind
from quorate.protocols.shared.sessions import plain
from tests.support.cli.command import Command
from tests.support.cluster.backup.backup_files import HEADER, survivor

MERGE = ("backup", "merge", "out", "n1", "n2")


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path_factory.mktemp("backups"))


def digests(name: str) -> dict[str, str]:
    with open(name, "rb") as file:
        return {group.header.group: group.digest for group in verify(file.read, name).groups}


def test_each_group_comes_from_the_backup_that_is_furthest_in_it(quorate: Command) -> None:
    survivor("n1", default=(1, 5), orders=(1, 2))
    survivor("n2", default=(1, 4), orders=(1, 9), younger=(1, 1))

    ran = quorate(*MERGE)

    assert (0, "") == (ran.code, ran.err)
    assert digests("n2") | {"default": digests("n1")["default"]} == digests("out")
    rows = [line.split() for line in ran.out.splitlines()[2:]]
    assert {"default": "n1", "orders": "n2", "younger": "n2"} == {row[0]: row[-1] for row in rows}


@pytest.mark.parametrize("passed_over", [pytest.param((1, 9), id="longer, of an earlier term"), pytest.param((2, 3), id="another state")])
def test_a_log_with_another_end_is_left_out_and_named(quorate: Command, passed_over: tuple[int, int]) -> None:
    survivor("n1", default=(2, 3))
    survivor("n2", value="other", default=passed_over)

    ran = quorate(*MERGE, "--json", "--accept-loss")

    assert [("n1", ["n2"])] == [(group["from"], group["diverging"]) for group in json.loads(ran.out)["groups"]]
    assert "warning: group default: n2 " in ran.err
    assert digests("n1") == digests("out")


@pytest.mark.parametrize(
    ("header", "machine", "why"),
    [
        (replace(HEADER, cluster="other"), "keyvalue", "n1 has cluster 'shop', but n2 has 'other'"),
        (replace(HEADER, cluster_id="b"), "keyvalue", "n1 has cluster id 'a', but n2 has 'b'"),
        (replace(HEADER, engine="zab"), "keyvalue", "n1 has engine 'raft', but n2 has 'zab'"),
        (HEADER, "topics", "uses state machine 'keyvalue' in n1, but 'topics' in n2"),
    ],
)
def test_backups_that_do_not_belong_together_are_refused(quorate: Command, header: BackupHeader, machine: str, why: str) -> None:
    survivor("n1", default=(1, 2))
    survivor("n2", header, machine, default=(1, 1))

    ran = quorate(*MERGE)

    assert (5, True, ["n1", "n2"]) == (ran.code, why in ran.err, sorted(os.listdir()))


def test_a_damaged_backup_is_refused_even_if_nothing_would_be_taken_from_it(quorate: Command) -> None:
    survivor("n1", default=(1, 2))
    survivor("n2", default=(1, 1))
    os.truncate("n2", os.path.getsize("n2") - 1)

    ran = quorate(*MERGE)

    assert (5, True, ["n1", "n2"]) == (ran.code, "n2 is not a valid backup" in ran.err, sorted(os.listdir()))


def test_a_survivor_named_in_the_place_of_the_result_is_not_replaced(quorate: Command) -> None:
    survivor("n1", default=(1, 1))
    survivor("n2", default=(1, 2))
    before = Path("n1").read_bytes()

    assert (74, before) == (quorate("backup", "merge", "n1", "n2").code, Path("n1").read_bytes())


def test_a_pipe_is_refused(quorate: Command) -> None:
    assert (2, []) == (quorate("backup", "merge", "-", "n1").code, os.listdir())


def test_the_backup_of_a_survivor_reports_every_group_and_advises_a_merge(quorate: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "nice", lambda increment: 0)  # the command runs in the process of the tests

    async def write_logs() -> None:
        with DataDirectory.open("data", cluster="shop", node="n1", engine="raft") as directory:
            journal = directory.open_journal(asyncio.get_running_loop())
            for group, last in (("default", 1), ("orders", 3)):
                entries = [Entry(index, 2, 0, Kind.COMMAND, plain(commands.encode(commands.put("k", "v")))) for index in range(1, last + 1)]
                journal.group(group).write(Effects(1, entries=entries), lambda serial: None)
            directory.close_journal(journal)

    asyncio.run(write_logs())

    ran = quorate("backup", "out", "--data", "data")

    assert "n1 had reached term 2, index 1 in group default." in ran.err
    assert "n1 had reached term 2, index 3 in group orders." in ran.err
    assert "`quorate backup merge OUT FILE...`" in ran.err
