"""Runs `scripts/bench NAME` for a symbolic link NAME.py. The links are at the paths that earlier manuals give for these workloads."""

import os
import sys
from pathlib import Path

POSITIONAL = {"messages": ("--in-flight", "--secs", "--rounds"), "security": ("--rounds",), "threads": ("--rounds",)}

if __name__ == "__main__":
    name, words = Path(__file__).stem.removesuffix("_speed"), sys.argv[1:]
    if name in POSITIONAL and words and not words[0].startswith("-"):
        words = [f"{option}={word}" for option, word in zip(POSITIONAL[name], words)]
    os.execv(sys.executable, [sys.executable, Path(__file__).resolve().parents[1] / "bench", name, *words])
