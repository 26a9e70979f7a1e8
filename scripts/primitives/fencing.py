"""Shows why a lock needs fencing tokens: a holder is paused, loses its lock, and still writes. The script takes about ten seconds.

Two processes each add 10 to a balance under one lock. The first is paused with SIGSTOP after its read, as garbage collection or a suspended
laptop could pause it. It continues between the second one's read and write. An update is lost unless the store has recorded the second
token before that read.

    python scripts/primitives/fencing.py
"""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable

from quorate import Lock, LockLost, connect
from quorate.testkit.demo import Finding, conclude, introduce, temporary_cluster

TTL_S = 2.0
LONG_TTL_S = 60.0
"""The TTL of the second process, which must keep its lock even on a busy machine."""


class Unfenced:
    """A balance that accepts every write."""

    balance = highest = accepted_count = 0

    @property
    def lost_count(self) -> int:
        return self.accepted_count - self.balance // 10

    @property
    def evidence(self) -> str:
        return f"the balance is {self.balance} after {self.accepted_count} of the 2 deposits reported success"

    def read(self, token: int) -> int:
        return self.balance

    def write(self, token: int, balance: int) -> str:
        self.balance, self.highest = balance, token
        self.accepted_count += 1
        return "accepted"


class FencedWrites(Unfenced):
    def write(self, token: int, balance: int) -> str:
        return f"rejected: saw token {self.highest}" if token < self.highest else super().write(token, balance)


class ClaimedFirst(FencedWrites):
    def read(self, token: int) -> int:
        self.highest = max(self.highest, token)
        return self.balance


async def work(endpoints: str, stops: bool) -> None:
    """Runs one of the two worker processes. The worker prints its fencing token for its read and again for its write, which the parent
    process performs.
    """
    async with connect(endpoints) as client:
        try:
            async with Lock("cells", on=client, ttl=TTL_S if stops else LONG_TTL_S) as grant:
                print(token := grant.token, flush=True)
                if stops:
                    os.kill(os.getpid(), signal.SIGSTOP)
                print(token, flush=True)
                if stops:
                    await asyncio.Event().wait()  # If the lock is lost, the body of `async with` is cancelled at its next await.
                print("finished", flush=True)
        except LockLost as lost:
            print(f"LockLost: {lost}", flush=True)


def begin(endpoints: str, *words: str) -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, __file__, endpoints, *words], stdout=subprocess.PIPE, text=True)


def show(endpoints: str) -> None:
    stores = Unfenced(), FencedWrites(), ClaimedFirst()

    def deposit(name: str, worker: subprocess.Popen[str]) -> Callable[[], None]:
        """Reads the balances, and returns a function that writes them."""
        lines = worker.stdout
        assert lines is not None
        token = int(lines.readline())
        balances = [store.read(token) for store in stores]
        row(f"{name} reads, token {token}", *map(str, balances))

        def write() -> None:
            token = int(lines.readline())
            row(f"{name} writes, token {token}", *(store.write(token, balance + 10) for store, balance in zip(stores, balances)))

        return write

    introduce(
        "Two processes each add 10 to a balance under one lock. The first is paused after its read, loses the lock, and resumes between "
        "the second one's read and write. Each column is a store that treats the lock's fencing token differently."
    )
    row("", "UNFENCED", "FENCED WRITES", "CLAIMED BEFORE THE READ")
    write_first = deposit("first", first := begin(endpoints, "stops"))
    os.waitpid(first.pid, os.WUNTRACED)
    write_second = deposit("second", second := begin(endpoints))
    first.send_signal(signal.SIGCONT)
    write_first()
    write_second()
    row("lost updates", *(str(store.lost_count) for store in stores))
    for name, worker in (("second", second), ("first", first)):
        output, _ = worker.communicate()
        print(f"\nThe {name} process: {output.strip()}", end="")
    print()
    unfenced, fenced, claimed = stores
    conclude(
        Finding("A lock alone does not stop a holder that was paused past its TTL.", unfenced.evidence, unfenced.lost_count > 0),
        Finding("Checking tokens only on writes fails if the stale write arrives first.", fenced.evidence, fenced.lost_count > 0),
        Finding("A store that also records the token of each read rejects the stale write.", claimed.evidence, claimed.lost_count == 0),
    )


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
