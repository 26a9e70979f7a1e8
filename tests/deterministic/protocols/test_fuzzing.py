"""Well-formed but nonsensical messages crash no node, with any engine."""

import pytest

from quorate.protocols.engines import ENGINES
from quorate.testkit.engine_simulator.engines import load
from tests.support.protocols.fuzzing import fuzz
from tests.support.seeds import first_in_gate


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("seed", first_in_gate(range(4)))
def test_fuzzed_messages_crash_no_node(engine: str, seed: int) -> None:
    assert fuzz(load(engine), seed).forged_count > 500


@pytest.mark.full
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("seeds", [range(4, 16), pytest.param(range(16, 100), marks=pytest.mark.exhaustive)], ids=["some", "many"])
def test_fuzzed_messages_crash_no_node_with_many_seeds(engine: str, seeds: range) -> None:
    for seed in seeds:
        fuzz(load(engine), seed)
