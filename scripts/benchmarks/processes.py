"""Tracks the child processes of a benchmark, measures their CPU time, and terminates them on every exit path."""

import ctypes
import os
import select
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")
GRACE_S = 3.0  # A server is killed if it does not exit this soon after SIGTERM. Its data is discarded anyway.
PR_SET_PDEATHSIG = 1
_libc = ctypes.CDLL(None)


class BenchError(Exception):
    """The benchmark cannot continue. The message gives the cause and the remedy."""


def _die_with_parent() -> None:
    # This stops the servers even if the harness is killed with SIGKILL.
    _libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Children:
    """Starts, tracks and terminates the child processes of a benchmark run."""

    def __init__(self) -> None:
        self._running: list[subprocess.Popen[bytes]] = []

    def spawn(
        self, command: Sequence[str | Path], log: Path, *, piped: bool = False, env: dict[str, str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Starts `command` and appends its output to `log`. If `piped` is true, standard input and output are pipes, and only standard
        error is logged.
        """
        with log.open("ab") as out:
            child = subprocess.Popen(
                [str(word) for word in command],
                stdin=subprocess.PIPE if piped else subprocess.DEVNULL,
                stdout=subprocess.PIPE if piped else out,
                stderr=out,
                env=env,
                bufsize=0,
                start_new_session=True,  # Ctrl-C reaches only the harness, which then stops its children in order.
                preexec_fn=_die_with_parent,
            )
        self._running.append(child)
        return child

    def end(self, *children: subprocess.Popen[bytes]) -> None:
        """Sends SIGTERM to the processes, and then SIGKILL to those that do not exit in time."""
        for child in children:
            if child.poll() is None:
                child.terminate()
        deadline = time.monotonic() + GRACE_S
        for child in children:
            try:
                child.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                child.kill()
                child.wait()
            for pipe in (child.stdin, child.stdout):
                if pipe is not None:
                    pipe.close()
            if child in self._running:
                self._running.remove(child)

    def end_all(self) -> None:
        for child in self._running:
            if child.poll() is None:
                child.kill()
        for child in self._running:
            child.wait()
        self._running.clear()


class LoadGenerator:
    """A long-lived load generator process. It reads one request per line, and the last line of each response is a JSON object."""

    def __init__(self, child: subprocess.Popen[bytes], name: str, log: Path) -> None:
        self.child = child
        self.pid = child.pid
        self._name = name
        self._log = log
        self._unread = b""

    def request(self, *words: object, timeout_s: float) -> Iterator[str]:
        """Sends one request and yields each line of the response. The last line is a JSON object with the results."""
        assert self.child.stdin is not None
        deadline = time.monotonic() + timeout_s
        try:
            self.child.stdin.write((" ".join(str(word) for word in words) + "\n").encode())
        except BrokenPipeError:
            raise BenchError(f"{self._name}: cannot send a request because the load generator has exited; see {self._log}") from None
        while True:
            line = self._line(deadline)
            yield line
            if line.startswith("{"):
                return

    def _line(self, deadline: float) -> str:
        assert self.child.stdout is not None
        while b"\n" not in self._unread:
            left = deadline - time.monotonic()
            if left <= 0 or not select.select([self.child.stdout], [], [], left)[0]:
                raise BenchError(f"{self._name}: timed out waiting for the load generator; see {self._log}")
            data = os.read(self.child.stdout.fileno(), 1 << 16)
            if not data:
                raise BenchError(f"{self._name}: the load generator exited without a result; see {self._log}")
            self._unread += data
        line, self._unread = self._unread.split(b"\n", 1)
        return line.decode().strip()


def cpu_seconds(pid: int) -> float:
    """Returns the user plus system time of a process, including all of its threads."""
    clock = ctypes.c_int()  # /proc counts in steps of 10 ms, which is all that an idle cluster uses in a second.
    if _libc.clock_getcpuclockid(pid, ctypes.byref(clock)):
        raise BenchError(f"process {pid} has exited")
    return time.clock_gettime(clock.value)


def cores_used(pids: Sequence[int], seconds: float) -> list[float]:
    """Waits, and returns the fraction of a core that each process has used meanwhile."""
    began, before = time.monotonic(), list(map(cpu_seconds, pids))
    time.sleep(seconds)
    return [(cpu_seconds(pid) - start) / (time.monotonic() - began) for pid, start in zip(pids, before, strict=True)]


def resident_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_BYTES


def peak_resident_bytes(pid: int) -> int:
    """Returns the most resident memory that a process has had. Raises `BenchError` if the process has exited."""
    if not (peak := Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2]):
        raise BenchError(f"process {pid} has exited")
    return int(peak.split()[0]) << 10
