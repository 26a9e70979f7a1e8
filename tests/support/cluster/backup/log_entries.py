"""Builds the log entries that tests write to the data directory of a stopped node."""

import asyncio
from pathlib import Path

from quorate.cluster.kv_api import commands
from quorate.cluster.storage.directory import DataDirectory
from quorate.protocols.core import Effects, Entry, Kind
from quorate.protocols.shared.sessions import plain


def put(slot: int, ballot: int = 1) -> Entry:
    return Entry(slot, ballot, 0, Kind.COMMAND, plain(commands.encode(commands.put("key", "value"))))


async def vote(data: Path, engine: str, *entries: Entry) -> None:
    with DataDirectory.open(data, cluster="old", node="n1", engine=engine) as directory:
        journal = directory.open_journal(asyncio.get_running_loop())
        for entry in entries:
            journal.group("default").write(Effects(entry.index, entries=[entry]), lambda serial: None)
        directory.close_journal(journal)
