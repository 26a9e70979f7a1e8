"""Servers that belong to one test: they inherit no settings, and end with it even if its process is killed."""

import os
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

LOG_LINES_SHOWN = 15


@contextmanager
def serving(program: str, options: Mapping[str, object], folder: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Runs in `folder` and logs there. The end of the log is printed, which pytest shows if the test fails."""
    log = folder / f"{Path(program).name}.log"
    command = ["setpriv", "--pdeathsig", "KILL", program, *(f"--{name}={value}" for name, value in options.items())]
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder)}
    with log.open("wb") as output, subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output) as process:
        try:
            yield process
        finally:
            process.kill()
            print(f"--- {log}", *log.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:], sep="\n")
