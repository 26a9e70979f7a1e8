"""The entry point of the `quorate` command.

This module defers all slow imports, so that Ctrl-C during those imports exits without a traceback.
"""

import io
import os
import signal
import sys
from collections.abc import Sequence

from quorate.cluster.node.process.hangup import block_signal
from quorate.cluster.node.process.startup import pause_garbage_collection
from quorate.cluster.node.process.termination import exit_on_signals
lazy from quorate.cli.cluster.node_start import parse_plain, run_node
lazy from quorate.cli.dispatch import run
lazy from quorate.cli.exits import run_and_report
lazy from quorate.cli.invocation import Invocation

INTERRUPTED = 130
"""A copy of `Exit.INTERRUPTED`. Ctrl-C can arrive before the `exits` module has been imported."""


def main(arguments: Sequence[str] | None = None, *, invocation: Invocation | None = None) -> int:
    """Runs one command and returns its exit code."""
    if arguments is None and sys.argv[1:2] == ["node"]:
        block_signal()  # This must precede the imports, which account for most of a node's startup time.
    exit_on_signals()
    if arguments is None and sys.argv[1:2] == ["worker"]:  # Until the command installs its own handlers, there is nothing to hand over.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: os._exit(0))
    # A stream is None if the caller closed it (`>&-`). Substitute the null device to avoid a traceback.
    sys.stdin = sys.stdin or open(os.devnull)  # noqa: SIM115
    sys.stdout = sys.stdout or open(os.devnull, "w")  # noqa: SIM115
    sys.stderr = sys.stderr or open(os.devnull, "w")  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")  # Escape characters that the encoding cannot represent, as with LC_ALL=C.
    if arguments is None:  # The process runs only this command.
        pause_garbage_collection()
    try:
        return _run(list(sys.argv[1:] if arguments is None else arguments), invocation)
    except KeyboardInterrupt:
        return INTERRUPTED


def _run(words: list[str], invocation: Invocation | None) -> int:
    if words[:1] == ["node"] and (options := parse_plain(words[1:])) is not None:
        return run_and_report(lambda: run_node(options))
    return run(words, invocation)


if __name__ == "__main__":
    sys.exit(main())
