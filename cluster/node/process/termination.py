"""How a process of Quorate's own ends: by a signal, by its own hand, or with the process that started it.

The first process of a container (PID 1) is special: the kernel spares it every signal that it has no handler for (man 7 pid_namespaces),
and SIGKILL if it sends that itself.
"""

import os
import signal
import threading
from types import FrameType

KILLED = 128 + signal.SIGKILL
"""What a shell and a container engine report of a killed process."""
STOP_S = 20.0
"""A process that has not stopped by then is killed."""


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


def end_with_stdin() -> None:
    """Stop this process when standard input ends: only the process that started it holds the other end."""

    def watch() -> None:
        while os.read(0, 4096):
            pass
        os.kill(os.getpid(), signal.SIGTERM)
        threading.Event().wait(STOP_S)  # Every command imports this module first, so it does without quorate.clock.
        kill_self()

    # The signal must reach the main thread, which stops the node in order: block it in the new thread, which inherits the mask.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM, signal.SIGINT))
    threading.Thread(target=watch, name="ends with stdin", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
