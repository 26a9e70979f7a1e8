"""Runs `scripts/soak --preset keys`, by default for an hour."""

import sys
from importlib import import_module
from pathlib import Path

if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    sys.exit(import_module("soaking.__main__").main("--preset=keys", "--minutes=60", "--round-seconds=15"))
