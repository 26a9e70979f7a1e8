"""Ablations, which are variants of an engine with a single safeguard removed. They show that the simulator detects the resulting bugs.

FOR TESTS ONLY: this code is broken on purpose. It ships so that `quorate sim --ablations` works in an installed package. No node
configuration can enable it, and nothing under cluster/node imports it.
"""

from importlib import import_module

from quorate.testkit.engine_simulator.ablations.row import LIVENESS, SAFETY, SEEDS_MAX, STEPS, AblationRow

__all__ = ["LIVENESS", "SAFETY", "SEEDS_MAX", "STEPS", "TABLES", "AblationRow", "rows_of"]

TABLES = ("fastpaxos", "multipaxos", "raft", "zab", "kraft", "logship")
"""The engines for which this package has a module that defines `ROWS`."""


def rows_of(engine: str) -> tuple[AblationRow, ...]:
    """Returns the ablations of an engine, or an empty tuple if it has none."""
    if engine not in TABLES:
        return ()
    rows: tuple[AblationRow, ...] = import_module(f"{__name__}.{engine}").ROWS
    return rows
