"""What differs for the first process of a container (PID 1): the kernel spares it every signal that it has no handler for (man 7
pid_namespaces), and SIGKILL if it sends that itself."""

import os
import signal
from types import FrameType

KILLED = 128 + signal.SIGKILL
"""What a shell and a container engine report of a killed process."""


def end_on_signals() -> None:
    """From now on SIGTERM and SIGHUP end the first process as they end any other by default, until it sets handlers of its own."""
    if os.getpid() == 1:
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, _end)


def _end(number: int, frame: FrameType | None) -> None:
    os._exit(128 + number)


def kill_self() -> None:
    """End at once, as by kill -9: nothing is flushed."""
    os.kill(os.getpid(), signal.SIGKILL)
    os._exit(KILLED)  # only the first process comes here
