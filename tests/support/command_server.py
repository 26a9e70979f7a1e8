"""Runs `quorate` commands in forks of one process that has imported their modules, so that no command waits for its imports.

Each line on standard input is one command as JSON; the answer is a line with its exit code. A command has its own process, environment,
input and output, as if it had been started from a shell.
"""

import json
import os
import signal
import sys
from importlib import import_module

PRELOADED = (
    "uvloop",
    "quorate.cluster.client",
    "quorate.cluster.local",
    "quorate.testkit.chaos.faults.injector",
)
CRASHED = 70


def run(words: list[str], environment: dict[str, str], files: list[str], limit_s: int) -> None:
    """`files`: standard input, output and error. SIGALRM ends it after `limit_s`. Never returns."""
    signal.alarm(limit_s)
    code = CRASHED
    try:
        for number, path in enumerate(files):
            opened = os.open(path, os.O_WRONLY if number else os.O_RDONLY)
            os.dup2(opened, number)
            os.close(opened)
        os.environ.clear()
        os.environ.update(environment)
        sys.stdin, sys.stdout, sys.stderr = open(0), open(1, "w"), open(2, "w")  # noqa: SIM115
        from quorate.cli.main import main

        code = main(words)
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(code)


def serve() -> None:
    for name in PRELOADED:
        import_module(name)
    import_module("quorate.cli.dispatch").complete_application()
    for line in sys.stdin:
        order = json.loads(line)
        child = os.fork()
        if not child:
            run(**order)
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)


if __name__ == "__main__":
    serve()
