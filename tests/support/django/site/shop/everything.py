"""The names that the programs of `Project.python` can use."""

import os
import signal


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


__all__ = [
    *("Entry", "book", "client", "connection", "coordinator", "debit", "die", "entries", "hooks", "import_time_lock", "os", "outbox"),
    *("reserve", "run_worker", "transaction", "wait_until"),
]
