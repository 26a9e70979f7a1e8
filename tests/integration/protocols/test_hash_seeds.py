"""A seed gives the same result in another interpreter, whatever its hash seed is."""

import os
import subprocess
import sys

import pytest

TRACE_OF_A_SEED = """
from quorate.testkit.engine_simulator import Campaign
from quorate.testkit.engine_simulator.engines.raft_view import RAFT
for seed in (3, 21, 43):
    campaign = Campaign(RAFT, seed, trace=True)
    result = campaign.run(1500)
    print(result.events, result.fingerprint, campaign.world.trace.digest, result.violation)
    print(result.injected_faults, result.coverage, result.sometimes)
"""


@pytest.mark.full
def test_a_seed_gives_the_same_trace_under_any_hash_seed() -> None:
    """Processes with different string hashing print the same events, fingerprints and texts."""
    reported = set()
    for hash_seed in ("0", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        reported.add(
            subprocess.run([sys.executable, "-c", TRACE_OF_A_SEED], env=environment, capture_output=True, text=True, check=True).stdout
        )

    assert 1 == len(reported), reported


TRACE_OF_A_ZAB_SEED = """
from quorate.testkit.engine_simulator import Campaign
from quorate.testkit.engine_simulator.engines.zab_view import ZAB
for seed in (3, 21, 43):
    campaign = Campaign(ZAB, seed, trace=True)
    result = campaign.run(1500)
    print(result.events, result.fingerprint, campaign.world.trace.digest, result.violation)
    print(result.injected_faults, result.coverage, result.sometimes)
"""


@pytest.mark.full
def test_a_zab_seed_gives_the_same_trace_under_any_hash_seed() -> None:
    reported = set()
    for hash_seed in ("0", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run([sys.executable, "-c", TRACE_OF_A_ZAB_SEED], env=environment, capture_output=True, text=True, check=True)
        reported.add(done.stdout)

    assert 1 == len(reported), reported


PRINTS = """
from quorate.testkit.engine_simulator.engines import load
from quorate.testkit.engine_simulator.measuring.commits import single_request
from quorate.testkit.engine_simulator.measuring.elections import crash, crash_with_lag
from quorate.testkit.engine_simulator.measuring.partitions import SHAPES, measure_partition
from quorate.testkit.engine_simulator.world.network import frame_bytes
from tests.support.protocols.measured_options import OPTIONS, RAFT, RAFT_OPTIONS
for engine in OPTIONS:
    one = load(engine), OPTIONS[engine], frame_bytes, 3
    print(single_request(*one), crash(*one, nodes=5, closes=True), crash_with_lag(*one, nodes=3, lag=100))
print(measure_partition(RAFT, RAFT_OPTIONS, frame_bytes, 3, SHAPES[2]))
"""


@pytest.mark.full
def test_a_seed_gives_the_same_figures_under_any_hash_seed() -> None:
    def output(hash_seed: str) -> str:
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        return subprocess.run([sys.executable, "-c", PRINTS], capture_output=True, text=True, check=True, env=environment).stdout

    first = output("1")

    assert 5 == len(first.splitlines())
    assert first == output("2")
