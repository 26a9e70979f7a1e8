"""Runs a database server for as long as any process holds a shared lock on a lock file, then stops it and removes its folder.

The command-line arguments are `LOCK FOLDER USER SIGNAL COMMAND...`, where `LOCK` is the lock file and `SIGNAL` is the number of the signal
that kills the server. The server never outlives the processes that use it, even if those processes are killed.
"""

import fcntl
import os
import shutil
import signal
import subprocess
import sys
import time

POLL_S = 0.1


def resume(pid: int) -> None:
    """Sends SIGCONT to the server and its child processes. A test may have paused them, and a paused process would not handle the signal to
    shut down.
    """
    try:
        with open(f"/proc/{pid}/task/{pid}/children") as children:
            pids = [pid, *map(int, children.read().split())]
        for each in pids:
            os.kill(each, signal.SIGCONT)
    except OSError:
        return  # the server has already exited


def keep(lock: str, folder: str, user: str, killed_by: int, command: list[str]) -> None:
    owner, group, others = (user, "nogroup", ()) if user else (None, None, None)
    with open(lock) as users, open(f"{folder}/log", "ab") as log:
        server = subprocess.Popen(
            command,
            cwd=folder,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            user=owner,
            group=group,
            extra_groups=others,
        )
        while True:
            try:
                fcntl.flock(users, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if server.poll() is not None:  # the server was killed and may be restarted
                    return
                time.sleep(POLL_S)
        server.send_signal(killed_by)  # A clean shutdown would only write data that is about to be removed.
        resume(server.pid)
        try:
            server.wait(5)
        except subprocess.TimeoutExpired:
            server.kill()
            server.wait()
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    keep(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]), sys.argv[5:])
