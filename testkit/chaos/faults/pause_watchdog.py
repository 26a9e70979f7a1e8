"""A child process that resumes paused nodes when the pause expires, or earlier if the process that paused them is killed.

The watchdog detects the death of its parent process by reading end-of-file on standard input. It defers its slow imports, because it
rarely has to act.
"""

import json
import os
import select
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress

from quorate.cluster.targets.records import LocalError, Process
lazy from quorate.cluster.targets import Target
lazy from quorate.testkit.chaos.target_options import reopen


def spawn(module: str, target: Target, *words: str) -> subprocess.Popen[bytes]:
    """Runs a watchdog module in a new session, so that Ctrl-C in the terminal does not stop it. The target's options follow `words`."""
    return subprocess.Popen(
        [sys.executable, "-m", module, *words, *target.options],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        env=os.environ | target.credentials.as_environment(),
        start_new_session=True,
    )


class PauseWatchdog:
    """Resumes the current processes of the given nodes. It never signals a process that was started later."""

    def __init__(self, target: Target, names: Sequence[str], ttl_s: float) -> None:
        self._target = target
        self._identities = {name: target.process(name).identity for name in names}
        self._process = spawn(__name__, target, f"{ttl_s:.3f}", json.dumps(self._identities))

    def start_timer(self) -> None:
        """Starts the TTL. It is called once the nodes are paused, which for containers can take longer than a short TTL."""
        assert self._process.stdin is not None
        os.write(self._process.stdin.fileno(), b"\n")

    def resume(self) -> None:
        """Resumes the nodes immediately. If that fails, the watchdog stays armed."""
        _resume(self._target, self._identities)
        self._process.kill()
        self._process.communicate()


def _resume(target: Target, identities: Mapping[str, str]) -> None:
    for name, identity in identities.items():
        if target.process(name) == Process("paused", identity):
            with suppress(LocalError):  # The process has just exited.
                target.resume(name)


def _watch(seconds: str, identities: str, *options: str) -> None:
    if os.read(sys.stdin.fileno(), 1):
        select.select([sys.stdin.fileno()], [], [], float(seconds))
    _resume(reopen(options), json.loads(identities))


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    _watch(*sys.argv[1:])
