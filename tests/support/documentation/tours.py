"""Runs the console blocks of a manual page as a reader would type them."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from quorate.cli.exits import Exit
from tests.support.documentation.pages import blocks, page
from tests.support.waiting import TimedOut

TOURS = (
    "README.md",
    "docs/start/quickstart.md",
    "docs/guides/embedded.md",
    "docs/guides/gossip.md",
    "docs/operations/membership.md",
    "docs/operations/security.md",
    "docs/internals/writing-an-engine.md",
)
"""Pages whose commands begin and end with a cluster of their own, or need none."""
COMMAND_S = 120
"""The longest command of a tour starts three nodes on a busy machine."""


class Step(NamedTuple):
    """A command of the tour and what it must print; or a program to write."""

    command: str
    output: str
    varies: bool
    program: str = ""


def steps(text: str) -> Iterator[Step]:
    """The tour, in its order."""
    for block in blocks(text, "console", "python"):
        if block.language == "python":
            name = re.split("[:\n]", block.body, maxsplit=1)[0].removeprefix("# ")
            assert name.endswith(".py"), f"a program of a tour begins with its file's name, not {name!r}"
            yield Step(name, "", False, block.body)
            continue
        for part in re.split(r"^\$ ", block.body, flags=re.MULTILINE)[1:]:
            command, output = re.fullmatch(r"((?:[^\n]*\\\n)*[^\n]*)\n(.*)", part, re.DOTALL).groups()  # type: ignore[union-attr]  # always matches
            yield Step(command, output.strip("\n"), block.varies)


VARYING = (
    (re.compile(r"\b[0-9a-f]{32}\b"), "TRANSACTION"),
    (re.compile(r"(?<!\S)/\S+"), "PATH"),
    (re.compile(r"\b[0-9a-f]{8}\b"), "STORAGE"),
    (re.compile(r"\d+(\.\d+)?"), "#"),
    (re.compile(r"\bn#"), "NODE"),
    (re.compile(r"\b(leader|follower|leads|replicate)\b"), "ROLE"),
    (re.compile(r"# (ms|s|min|h)\b"), "TIME"),
)


def shape(output: str) -> list[list[str]]:
    """What stays the same from run to run: the words of each line, whatever the numbers, times, paths and node names."""
    for pattern, word in VARYING:
        output = pattern.sub(word, output)
    return [line.split() for line in output.splitlines()]


def exported(output: str) -> dict[str, str]:
    """Returns the variables of the `export` commands in a command's output, as a shell would read them."""
    return dict(word.split("=", 1) for line in re.findall(r"export (\w+=.*)", output) for word in shlex.split(line))


class Tour:
    """A folder, and an environment in which `quorate` is this checkout's and its local cluster is the test's own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.timeout_s = COMMAND_S
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.environment = os.environ | {
            "PATH": path,
            "QUORATE_LOCAL": str(folder / "cluster"),
            "COLUMNS": "120",
            "NO_COLOR": "1",
            "TERM": "dumb",
        }
        self.environment.pop("QUORATE_ENDPOINTS", None)

    def run(self, command: str, *, codes: Collection[int] = (0, 1)) -> str:
        done = subprocess.run(
            ["bash", "-c", command], cwd=self.folder, env=self.environment, capture_output=True, text=True, timeout=self.timeout_s
        )
        if done.returncode in (Exit.UNAVAILABLE, Exit.UNCERTAIN) and done.returncode not in codes:
            raise TimedOut(f"{command} gave up: {done.stdout}{done.stderr}")
        assert done.returncode in codes, f"{command}: exit {done.returncode}\n{done.stdout}{done.stderr}"
        errors = re.sub(r"(?m)^waiting for .*\n", "", done.stderr)  # A slow machine causes these notices.
        return "\n".join(line.rstrip() for line in (done.stdout + errors).strip("\n").splitlines())

    def follow(self, name: str) -> None:
        """Runs every step of the page `name` and compares the output with what the page shows."""
        command_count = 0
        for step in steps(page(name)):
            if step.program:
                (self.folder / step.command).write_text(step.program, "utf-8")
                continue
            output = self.run(step.command)
            command_count += 1
            self.environment.update(exported(output))
            compared = shape if step.varies else str
            assert compared(step.output) == compared(output), f"{step.command} printed\n{output}\ninstead of\n{step.output}"
        assert command_count, f"{name} has no commands"


@pytest.fixture
def tour(tmp_path: Path) -> Iterator[Tour]:
    tour = Tour(tmp_path)
    yield tour
    tour.run("quorate down || true")
