"""Runs a seeded program on both builds, and compares the lines that it yields, its *transcript*.

A program is a generator function of a seed. This prints the first difference in the seeds from 100 to 199, if there is one:

    python -m tests.support.transcripts.comparison simulations:nodes 100 200
"""

import os
import subprocess
import sys
from collections.abc import Iterable
from contextlib import ExitStack
from itertools import zip_longest
from pathlib import Path
from pkgutil import resolve_name
from tempfile import TemporaryDirectory

from quorate.builds import build_name
from tests.support.builds import BUILDS, environment_of

SEED_LINE = "== seed "
QUOTE_CHARACTERS_MAX = 600


def write_transcript(program: str, build: str, path: str, *seeds: str) -> None:
    assert build == build_name()
    with open(path, "w", encoding="utf-8", errors="backslashreplace") as file:
        for seed in seeds:
            print(f"{SEED_LINE}{seed}", file=file)
            file.writelines(f"{line}\n" for line in resolve_name(f"tests.support.transcripts.{program}")(int(seed)))


def transcripts(program: str, seeds: Iterable[int]) -> list[list[str]]:
    """Returns the transcript of `program`, which has the form "module:function", on each of `BUILDS`."""
    code = "import sys, tests.support.transcripts.comparison as c; c.write_transcript(*sys.argv[1:])"
    arguments = list(map(str, seeds))
    with TemporaryDirectory() as folder, ExitStack() as stack:
        processes = []
        for build in BUILDS:
            environment = os.environ | environment_of(build) | {"PYTHONHASHSEED": "0"}
            command = [sys.executable, "-c", code, program, build, f"{folder}/{build}", *arguments]
            processes.append(stack.enter_context(subprocess.Popen(command, env=environment)))
            stack.callback(processes[-1].kill)
        assert dict.fromkeys(BUILDS, 0) == {build: process.wait() for build, process in zip(BUILDS, processes, strict=True)}
        return [Path(folder, build).read_text("utf-8").split("\n")[:-1] for build in BUILDS]


def first_difference(interpreted: list[str], compiled: list[str]) -> str:
    """Describes the first line that differs, with its seed and the line before it. Returns an empty string if there is none."""
    seed = previous = ""
    for number, (one, other) in enumerate(zip_longest(interpreted, compiled, fillvalue="(end)"), 1):
        if one != other:
            column = next(index for index, pair in enumerate(zip_longest(one, other)) if pair[0] != pair[1])
            start = max(0, column - QUOTE_CHARACTERS_MAX // 2)
            quotes = {"before": previous, "interpreted": one[start:], "compiled": other[start:]}
            lines = [f"{name:>12}: {quote[:QUOTE_CHARACTERS_MAX]}" for name, quote in quotes.items()]
            return "\n".join([f"line {number} differs, in seed {seed}", *lines])
        seed, previous = one.removeprefix(SEED_LINE) if one.startswith(SEED_LINE) else seed, one
    return ""


def common_transcript(program: str, seeds: Iterable[int]) -> str:
    """Returns the transcript of `program`, and fails unless it is the same on both builds."""
    interpreted, compiled = transcripts(program, seeds)
    if difference := first_difference(interpreted, compiled):
        raise AssertionError(f"{program}: {difference}")
    return "\n".join(interpreted)


if __name__ == "__main__":
    name, first, end = sys.argv[1:]
    sys.exit(first_difference(*transcripts(name, range(int(first), int(end)))) or 0)
