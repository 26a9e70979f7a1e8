"""The demo that scripts/quickstart runs. It starts three real nodes, kills the leader during writes, and measures the failover gap.

Each command is printed exactly as it is run. The gap is the longest time between two acknowledged writes of a client that writes
continuously, one write at a time. Afterwards, every acknowledged write is read back.
"""

import asyncio
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path
from types import FrameType

from quorate import Client, QuorateError, connect
from quorate.cluster.local import LocalCluster

QUORATE = Path(sys.executable).with_name("quorate")
BEFORE_S, AFTER_S = 1.5, 1.5
"""`BEFORE_S` is how long the client writes before the leader is killed. `AFTER_S` is how long it continues after the new leader has
acknowledged a write.
"""
DEADLINE_S = 30.0
"""The time limit for the failover, after which the demo fails. A healthy failover takes far less time."""
COMMAND_TIMEOUT_S = 120.0


class Demo:
    """One run of the demo, with its own cluster directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self._environment = {**inherited, "QUORATE_LOCAL": str(directory)}

    def run_command(self, *words: str) -> str:
        """Prints a command, runs it, and then prints and returns its output."""
        print(f"\n$ quorate {' '.join(words)}", flush=True)
        done = subprocess.run(
            [str(QUORATE), *words], env=self._environment, stdout=subprocess.PIPE, text=True, timeout=COMMAND_TIMEOUT_S, check=False
        )
        print(done.stdout, end="", flush=True)
        if done.returncode:
            raise SystemExit(f"quickstart: `quorate {' '.join(words)}` exited with code {done.returncode}")
        return done.stdout

    def expect(self, expected: str, *words: str) -> None:
        output = self.run_command(*words)
        if output.strip() != expected:
            raise SystemExit(f"quickstart: expected the command to print {expected!r}, got {output.strip()!r}")

    def run(self) -> None:
        narrate("Start three nodes. Each is a separate process with its own data directory and ports.")
        self.run_command("up", "--detach")
        narrate("A write is acknowledged once a majority of the nodes has it on disk.")
        self.run_command("put", "greeting", "hello")
        self.expect("hello", "get", "greeting")
        narrate("Now a Python client writes continuously, and the leader is killed with kill -9.")
        cluster = LocalCluster.open(self.directory, attached=False)
        asyncio.run(crash_under_writes(cluster))
        narrate("The killed node is shown as down. The others keep serving, and no data is lost.")
        self.run_command("status")
        self.expect("hello", "get", "greeting")
        narrate("Restart the node. It catches up automatically.")
        self.run_command("start")
        self.run_command("status")


def narrate(text: str) -> None:
    print(f"\n# {text}", flush=True)


async def crash_under_writes(cluster: LocalCluster) -> None:
    """Kills the leader while a client is writing, prints the failover gap, and verifies every acknowledged write."""
    leader = cluster.wait_leader()
    pid = cluster.pid(leader)
    written: list[tuple[str, float]] = []
    async with connect(cluster.endpoints, timeout=DEADLINE_S) as client:
        writing = asyncio.create_task(write_continuously(client, written))
        await wait_for_writes(written, more_than=0, writing=writing)
        await asyncio.sleep(BEFORE_S)
        killed = time.perf_counter()
        os.kill(pid, signal.SIGKILL)
        before = len(written)
        await wait_for_writes(written, more_than=before + 1, writing=writing)
        await asyncio.sleep(AFTER_S)
        writing.cancel()
        await asyncio.wait([writing])
        times = [when for _, when in written]
        gap_s = max(later - earlier for earlier, later in pairwise(times) if later > killed)
        lost = [key for key, _ in written if await client.get(key) is None]
    successor = await asyncio.to_thread(cluster.wait_leader, other_than=leader)
    print(f"  killed the leader {leader} (pid {pid}) after {before:,} writes")
    print(f"  the new leader {successor} acknowledged {len(written) - before:,} more writes")
    print(f"  longest wait for a write around the crash: {gap_s * 1000:,.0f} ms")
    print(f"  acknowledged writes read back: {len(written) - len(lost):,} of {len(written):,}", flush=True)
    if lost:
        raise SystemExit(f"quickstart: {len(lost)} acknowledged writes were lost, starting with {lost[0]}")


async def write_continuously(client: Client, written: list[tuple[str, float]]) -> None:
    """Writes keys one at a time until cancelled, and records each successful write. The client retries a failed write automatically if that
    is safe.
    """
    number = 0
    while True:
        number += 1
        key = f"crash/{number:06}"
        try:
            await client.put(key, "x")
        except QuorateError as error:
            print(f"  a write failed with {type(error).__name__}: {error}", flush=True)
        else:
            written.append((key, time.perf_counter()))


async def wait_for_writes(written: list[tuple[str, float]], *, more_than: int, writing: asyncio.Task[None]) -> None:
    deadline = time.perf_counter() + DEADLINE_S
    while len(written) <= more_than:
        if writing.done():
            writing.result()
        if time.perf_counter() > deadline:
            raise SystemExit(f"quickstart: no write succeeded within {DEADLINE_S:g} s")
        await asyncio.sleep(0.005)


def end(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


def main() -> int:
    keep = sys.argv[1:] == ["--keep"]
    if sys.argv[1:] and not keep:
        print(f"usage: scripts/quickstart [--keep]; unexpected arguments: {' '.join(sys.argv[1:])}", file=sys.stderr)
        return 2
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, end)
    demo = Demo(Path(tempfile.mkdtemp(prefix="quorate-quickstart-")) / "cluster")
    finished = False
    try:
        demo.run()
        finished = True
    except KeyboardInterrupt:
        return 130
    finally:
        if not (finished and keep):
            clean_up(demo)
    suggest_next_steps(demo.directory if keep else None)
    return 0


def suggest_next_steps(kept: Path | None) -> None:
    """Prints commands that work in the caller's shell, in which this script's environment may not be active."""
    export = f'export PATH={shlex.quote(str(QUORATE.parent))}:"$PATH"'
    if kept is None:
        narrate("To use `quorate` and its Python environment in this shell, run:")
        print(export)
        narrate("Then start a cluster of your own, and run the `export` command that it prints:")
        print("quorate up --detach")
    else:
        narrate("The cluster is still running. To use it, `quorate` and its Python environment in this shell, run:")
        endpoints = LocalCluster.open(kept, attached=False).endpoints
        print(f"{export} QUORATE_LOCAL={shlex.quote(str(kept))} QUORATE_ENDPOINTS={endpoints}")
    narrate("Next, try the lock and the transaction in README.md, or a topic of docs/start/tour.md. Afterwards, stop the cluster:")
    print("quorate down" if kept is None else f"quorate down --wipe --yes --data {shlex.quote(str(kept))}")


def clean_up(demo: Demo) -> None:
    """Stops all nodes and removes the cluster directory, even if the demo failed."""
    if (demo.directory / "cluster.json").exists():
        try:
            demo.run_command("down")
        finally:
            LocalCluster.open(demo.directory).kill()
    shutil.rmtree(demo.directory.parent, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())
