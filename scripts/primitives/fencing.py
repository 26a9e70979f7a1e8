"""Shows why a lock needs fencing tokens: a holder is paused, loses its lock, and still writes. The script takes about ten seconds.

Two processes write to two stores under one lock. The first process is paused with SIGSTOP between its last check of the lock and its write.
Garbage collection, a full disk or a suspended laptop can cause the same pause. One store accepts every write. The other rejects any token
that is lower than the highest token it has seen.

    python scripts/primitives/fencing.py
"""

import asyncio
import os
import signal
import subprocess
import sys

from quorate import Lock, LockLost, connect
from quorate.testkit.demo import temporary_cluster

TTL_S = 2.0
LONG_TTL_S = 60.0
"""The TTL of the second process, which must keep its lock even on a busy machine."""


class Cell:
    def __init__(self) -> None:
        self.value = ""

    def write(self, token: int, value: str) -> str:
        self.value = value
        return "accepted"


class FencedCell(Cell):
    def __init__(self) -> None:
        super().__init__()
        self.highest = 0

    def write(self, token: int, value: str) -> str:
        if token < self.highest:
            return f"rejected: saw token {self.highest}"
        self.highest = token
        return super().write(token, value)


async def work(endpoints: str, stops: bool) -> None:
    """Runs one of the two worker processes. The worker prints its fencing token, and the parent process performs the write with
    that token.
    """
    async with connect(endpoints) as client:
        try:
            async with Lock("cells", on=client, ttl=TTL_S if stops else LONG_TTL_S) as grant:
                token = grant.token
                if stops:
                    os.kill(os.getpid(), signal.SIGSTOP)
                print(token, flush=True)
                if stops:
                    await asyncio.Event().wait()  # If the lock is lost, the body of `async with` is cancelled at its next await.
                print("finished", flush=True)
        except LockLost as lost:
            print(f"LockLost: {lost}", flush=True)


def begin(endpoints: str, *words: str) -> "subprocess.Popen[str]":
    return subprocess.Popen([sys.executable, __file__, endpoints, *words], stdout=subprocess.PIPE, text=True)


def show(endpoints: str) -> None:
    fenced, unfenced = FencedCell(), Cell()

    def write(name: str, worker: "subprocess.Popen[str]") -> None:
        assert worker.stdout is not None
        token = int(worker.stdout.readline())
        row(f"{name} writes, token {token}", fenced.write(token, name), unfenced.write(token, name))

    first = begin(endpoints, "stops")
    os.waitid(os.P_PID, first.pid, os.WSTOPPED)
    second = begin(endpoints)
    row("", "FENCED CELL", "UNFENCED CELL")
    write("second", second)
    first.send_signal(signal.SIGCONT)
    write("first", first)
    row("final value", f"the {fenced.value}'s", f"the {unfenced.value}'s")
    for name, worker in (("second", second), ("first", first)):
        output, _ = worker.communicate()
        print(f"\nThe {name} process: {output.strip()}", end="")
    print()


def row(*cells: str) -> None:
    print("".join(f"{cell:28}" for cell in cells).rstrip())


def main() -> None:
    with temporary_cluster() as cluster:
        show(cluster.endpoints)


if __name__ == "__main__":
    if sys.argv[1:]:
        asyncio.run(work(sys.argv[1], stops="stops" in sys.argv))
    else:
        main()
