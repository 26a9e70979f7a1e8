"""A child process that resumes paused nodes when the pause expires, or earlier if the process that paused them is killed.

The watchdog detects the death of its parent process by reading end-of-file on standard input. This module has few imports, so that a slow
startup does not prolong a pause.
"""

import os
import select
import signal
import subprocess
import sys
from collections.abc import Sequence

from quorate.cluster.local.process import Identity, send


def spawn(module: str, *words: str) -> subprocess.Popen[bytes]:
    """Runs a watchdog module in a new session, so that Ctrl-C in the terminal does not stop it."""
    return subprocess.Popen(
        [sys.executable, "-m", module, *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


class PauseWatchdog:
    """Resumes the given paused processes. It never signals an unrelated process that later reuses one of their PIDs."""

    def __init__(self, identities: Sequence[Identity], ttl_s: float) -> None:
        words = [word for identity in identities for word in (str(identity.pid), identity.started)]
        self._process = spawn(__name__, f"{ttl_s:.3f}", *words)

    @property
    def pid(self) -> int:
        return self._process.pid

    def resume(self) -> None:
        """Resumes the nodes immediately."""
        assert self._process.stdin is not None
        self._process.stdin.close()
        self._process.wait()


def _watch(seconds: str, *words: str) -> None:
    ready, _, _ = select.select([sys.stdin.fileno()], [], [], float(seconds))
    if ready:
        os.read(sys.stdin.fileno(), 1)
    for pid, started in zip(words[::2], words[1::2], strict=True):
        send(Identity(int(pid), started), signal.SIGCONT)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _watch(*sys.argv[1:])
