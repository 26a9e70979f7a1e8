"""Type checkers see the real signatures of the synchronous API."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

PROGRAM = """
from typing import assert_type

import quorate
from quorate.sync import Barrier, Counter, Election, Grant, Job, KeyValue, LeaderTerm, Lease, Lock, Queue, Semaphore, WatchEvent, connect

client = connect("127.0.0.1:7001")
assert_type(client.get("key"), KeyValue | None)
assert_type(Counter("visits", on=client).add(2), int)
assert_type(Queue("mail", on=client).get(), Job)
assert_type(Queue("mail", on=client).name, str)
assert_type(next(client.scan(prefix="a")), KeyValue)
assert_type(next(client.leadership()), quorate.Leadership)
assert_type(next(client.watch("key")), WatchEvent)
with Lock("a", on=client) as grant, Lock.all("b", on=client) as grants, Barrier("c", parties=2, on=client) as number:
    assert_type(grant, Grant)
    assert_type(grant.token, int)
    assert_type(grants, tuple[Grant, ...])
    assert_type(number, int)
with client.lease(ttl=5) as lease:
    assert_type(lease, Lease)


@Lock("nightly", on=client)
def report(day: int) -> str:
    return str(day)


def lead(term: LeaderTerm) -> None:
    assert_type(term.lost.wait(1), bool)


assert_type(report(1), str)
Election("scheduler", on=client).leading(lead)

report("Monday")  # arg-type
client.get(1)  # arg-type
client.get("key", colour="red")  # call-arg
client.get("key").text  # union-attr
client.put("key")  # call-arg
text: str = Counter("visits", on=client).get()  # assignment
Lock("a", on=quorate.connect("127.0.0.1:7001"))  # arg-type
quorate.Lock("a", on=client)  # arg-type
Semaphore("gpu", on=client)  # call-arg
Queue("mail", on=client).put("job", delay="soon")  # arg-type
Election("scheduler", on=client).leading(report)  # arg-type
client.fetch("key")  # attr-defined


async def mistaken() -> None:
    await client.get("key")  # misc
"""


def test_mypy_reports_exactly_the_wrong_arguments_and_result_types(tmp_path: Path) -> None:
    (program := tmp_path / "program.py").write_text(PROGRAM)
    checked = subprocess.run([sys.executable, "-m", "mypy", "--strict", program], cwd=ROOT, capture_output=True, text=True)

    expected = [(str(number), line.partition("  # ")[2]) for number, line in enumerate(PROGRAM.split("\n"), 1) if "  # " in line]
    assert expected == re.findall(r"program\.py:(\d+): error: .*\[([\w-]+)\]$", checked.stdout, re.MULTILINE), checked.stdout
