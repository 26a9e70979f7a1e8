"""Safeguards removed one at a time, to show that the simulator detects it.

FOR TESTS ONLY: what is here is broken on purpose. It ships so that an installed `quorate sim --ablations` can really run it;
no configuration of a node reaches it, and nothing under cluster/node imports it.
"""

from importlib import import_module

from quorate.testkit.engine_simulator.ablations.row import LIVENESS, SAFETY, SEEDS_MAX, STEPS, Row

__all__ = ["LIVENESS", "SAFETY", "SEEDS_MAX", "STEPS", "TABLES", "Row", "rows_of"]

TABLES = ("fastpaxos", "multipaxos", "raft", "zab", "kraft", "logship")
"""The engines that have a module here with their ROWS."""


def rows_of(engine: str) -> tuple[Row, ...]:
    """The table of that engine; empty if it has none."""
    if engine not in TABLES:
        return ()
    rows: tuple[Row, ...] = import_module(f"{__name__}.{engine}").ROWS
    return rows
