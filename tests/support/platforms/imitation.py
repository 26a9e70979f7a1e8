"""Runs programs and commands in interpreters that imitate macOS or Windows. Their child processes, such as nodes, do so too."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import PATIENCE_S

MACOS, WINDOWS = "darwin", "win32"
HERE = Path(__file__).parent


class Imitation:
    """One imitated machine, whose working directory and local cluster are in `folder`."""

    def __init__(self, system: str, folder: Path) -> None:
        self.folder = folder
        self._calls = folder / "calls.txt"
        self._calls.touch()
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")} | {
            "PYTHONPATH": str(HERE / "site"),
            "IMITATED_SYSTEM": system,
            "IMITATED_CALLS": str(self._calls),
            "QUORATE_LOCAL": str(folder / "local"),
        }

    def python(self, *words: object, code: int = 0) -> str:
        """Runs the interpreter, checks its exit code, and returns its standard output followed by its standard error."""
        command = [sys.executable, *map(str, words)]
        done = subprocess.run(command, env=self.environment, cwd=self.folder, capture_output=True, text=True, timeout=5 * PATIENCE_S)
        assert code == done.returncode, done.stdout + done.stderr
        return done.stdout + done.stderr

    def quorate(self, *words: object, code: int = 0) -> str:
        return self.python("-m", "quorate.cli.main", *words, code=code)

    def application(self, *words: object) -> list[str]:
        """Runs application.py and returns the lines of its output."""
        return self.python(HERE / "application.py", *words).splitlines()

    def calls(self, name: str) -> list[str]:
        """Returns the arguments of each recorded call with this name."""
        return [line.partition(" ")[2] for line in self._calls.read_text().splitlines() if line.startswith(f"{name} ")]
