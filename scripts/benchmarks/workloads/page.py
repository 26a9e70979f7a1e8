"""Repeats docs/reference/benchmarks.md by running the commands of its sections in order. A failed command does not stop the others.

The commands of docs/internals/performance.md follow.
`--baseline DIR` replaces `../baseline`. A command that needs any other checkout is skipped.
"""

import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.checkouts import ROOT
from benchmarks.processes import BenchError
from benchmarks.run import Run

PAGES = "docs/reference/benchmarks.md", "docs/internals/performance.md"


def commands() -> Iterator[tuple[str, str]]:
    """Yields each command of the pages with the title of its section."""
    for page in PAGES:
        for section in re.split(r"\n##+ ", (ROOT / page).read_text("utf-8"))[1:]:
            for line in "".join(re.findall(r"```sh\n(.*?)```", section, re.DOTALL)).splitlines():
                yield section.partition("\n")[0], line


def measure(run: Run) -> None:
    wanted, failed = [text.lower() for text in run.options.sections or [""]], []
    if unknown := [text for text in wanted if not any(text in title.lower() for title, _ in commands())]:
        raise BenchError(f"--sections must be parts of the titles of sections that have commands, got {unknown[0]!r}")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "TMPDIR": str(run.data.parent)}
    for title, line in commands():
        if not any(text in title.lower() for text in wanted):
            continue
        words = [str(run.options.baseline or word) if word == "../baseline" else word for word in shlex.split(line)]
        print(f"\n## {title}\n$ {shlex.join(words)}", flush=True)
        if any(word.startswith("../") for word in words):
            print("The command is skipped, because it needs another checkout.")
            continue
        began = time.monotonic()
        with subprocess.Popen(words, cwd=ROOT, env=environment, start_new_session=True) as command:
            try:
                failed += [line] if command.wait() else []
            finally:
                command.terminate()
        print(f"The command took {time.monotonic() - began:,.0f} s.")
    if failed:
        raise BenchError("\n".join(["these commands failed:", *failed]))
