"""A killed process keeps the data that was reported as durable, unless its disk lies."""

import subprocess
import sys
from pathlib import Path

from quorate.cluster.storage.journal import WriteAheadLog
from tests.support.cluster.storage.world import ManualLoop

WRITER = """
import asyncio, sys
from quorate.testkit.node_faults.faulty_files import Faults, FaultyFiles
from quorate.cluster.storage.files import RealFiles
from quorate.cluster.storage.journal import JournalOptions, WriteAheadLog
from quorate.protocols.core import Effects, Entry

async def main():
    files = FaultyFiles(RealFiles(), sync_below=False)
    options = JournalOptions(segment_bytes=1 << 16)
    journal = WriteAheadLog.open(sys.argv[1], asyncio.get_running_loop(), fresh=True, files=files, options=options)
    files.faults.skip_sync = sys.argv[2] == "lying"
    group = journal.group("g")
    serial = 0
    def on_durable(durable):
        nonlocal serial
        if durable:
            print(durable, flush=True)
        serial += 1
        group.write(Effects(serial, entries=[Entry(serial, 1, serial, 0, b"x" * 100)]), on_durable)
    on_durable(0)
    await asyncio.Event().wait()

asyncio.run(main())
"""


def killed_writer(directory: Path, disk: str) -> tuple[int, int]:
    """Kills a writing process with SIGKILL. Returns the last acknowledged batch and the last recovered batch."""
    with subprocess.Popen([sys.executable, "-c", WRITER, str(directory), disk], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        acknowledged = [int(process.stdout.readline()) for _ in range(300)]
        process.kill()
        acknowledged += [int(line) for line in process.stdout.read().split("\n")[:-1]]
    journal = WriteAheadLog.open(str(directory), ManualLoop(), fresh=False)
    entries = journal.group("g").load().entries
    journal.close()
    assert list(range(1, len(entries) + 1)) == [entry.index for entry in entries]
    return acknowledged[-1], len(entries)


def test_a_killed_process_keeps_every_write_that_was_reported_durable(tmp_path: Path) -> None:
    reported, found = killed_writer(tmp_path / "journal", "sound")

    assert 300 <= reported <= found


def test_a_killed_process_loses_such_writes_if_the_disk_ignores_fsync(tmp_path: Path) -> None:
    reported, found = killed_writer(tmp_path / "journal", "lying")

    assert found < reported
