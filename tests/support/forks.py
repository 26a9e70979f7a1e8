"""Work done in a forked child of the test's process, which leaves without any cleanup."""

import ctypes
import json
import os
from collections.abc import Callable

fork_in_c = ctypes.PyDLL(None).fork
"""Forks without Python's fork hooks, as uWSGI does."""


def in_child(work: Callable[[], object], fork: Callable[[], int] = os.fork) -> object:
    """Runs `work` in a forked child. Returns its result through JSON, or its exception as [name, message]."""
    reading, writing = os.pipe()
    pid = fork()
    if not pid:
        try:
            try:
                answer = work()
            except BaseException as error:
                answer = [type(error).__name__, str(error)]
            os.write(writing, json.dumps(answer).encode())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as answered:
        text = answered.read()
    os.waitpid(pid, 0)
    return json.loads(text)
