"""Terminates Quorate's own processes on a signal, on request, or when the parent process exits.

The first process of a container (PID 1) is a special case. The kernel discards every signal for which PID 1 has no handler (man 7
pid_namespaces), including a SIGKILL that the process sends to itself.
"""

import os
import signal
import threading
from types import FrameType

KILLED = 137
"""The exit status that shells and container engines report for a killed process: 128 plus the number of SIGKILL."""
STOP_TIMEOUT_S = 20.0
"""How long a process is given to stop before it is killed."""


def exit_on_signals() -> None:
    """Makes SIGTERM and SIGHUP terminate this process even if it runs as PID 1. The process can install its own handlers later."""
    if os.getpid() == 1:
        for number in (signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, _exit)


def _exit(number: int, frame: FrameType | None) -> None:
    os._exit(128 + number)


def kill_self() -> None:
    """Exits immediately without flushing anything, like kill -9."""
    os.kill(os.getpid(), signal.SIGKILL)
    os._exit(KILLED)  # Only PID 1 reaches this line.


def exit_when_stdin_closes() -> None:
    """Stops this process when standard input is closed.

    The parent process is the only holder of the other end of the pipe, so standard input closes when the parent exits.
    """

    def watch() -> None:
        while os.read(0, 4096):
            pass
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait(STOP_TIMEOUT_S)  # quorate.clock is not used here, because every command imports this module first.
        kill_self()

    # The signal must reach the main thread, which stops the node gracefully. The new thread therefore starts with the signal blocked.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM, signal.SIGINT))
    threading.Thread(target=watch, name="stdin watcher", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
