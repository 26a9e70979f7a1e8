"""Ends this process when its standard input ends, so that it does not outlive the process that started it."""

import os
import signal
import threading
import time

from quorate.cluster.node.process.first_process import kill_self

STOP_S = 20.0
"""A process that has not stopped by then is killed."""


def end_with_stdin() -> None:
    """Stop this process when standard input ends: only the process that started it holds the other end."""

    def watch() -> None:
        while os.read(0, 4096):
            pass
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(STOP_S)
        kill_self()

    # The signal must reach the main thread, which stops the node in order: block it in the new thread, which inherits the mask.
    before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM, signal.SIGINT))
    threading.Thread(target=watch, name="ends with stdin", daemon=True).start()
    signal.pthread_sigmask(signal.SIG_SETMASK, before)
