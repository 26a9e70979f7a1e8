"""The same seed is the same run: frame for frame, in any process, under any hash seed."""

import os
import subprocess
import sys
from itertools import count

import pytest

from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.run import run
from quorate.testkit.node_simulator.settings import RunSettings

RUNS = """
from quorate.testkit.node_simulator.run import run
result = run({seed})
print(result.trace_hash, result.calls, result.frames, result.operations, result.faults, result.events, result.violation)
print([repr(each) for each in result.history.operations[-20:]])
"""

LEAKS = """
import time
from quorate.cluster.client.client import Client
from quorate.testkit.node_simulator.run import run
from quorate.testkit.node_simulator.settings import RunSettings
from quorate.testkit.engine_simulator.world.schedule import SECOND
put, held = Client.put, []
async def leaking(client, key, value, **options):
    {leak}
    return await put(client, key, value, **options)
Client.put = leaking
print(run(1, RunSettings(faults_ns=SECOND)).trace_hash)
"""

OVER_A_SET = 'key = next(iter({"k0", "k1", "k2", "k3", "k4", "k5", "k6", "k7"}))'
BY_THE_WALL_CLOCK = 'value = f"{value} {time.time_ns()}"'
BY_ADDRESS = 'held.append(object()); value = f"{value} {id(held[-1]) // 16}"'


def outputs(program: str) -> set[str]:
    """Returns the output of processes with different hash seeds."""
    found = set()
    for hash_seed in ("0", "4242"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=120)
        assert (0, "") == (done.returncode, done.stderr)
        found.add(done.stdout)
    return found


@pytest.mark.exhaustive(keep=1)
@pytest.mark.full
@pytest.mark.parametrize("seed", [2, 0, 4])
def test_a_seed_gives_the_same_trace_under_any_hash_seed(seed: int) -> None:
    assert 1 == len(outputs(RUNS.format(seed=seed)))


@pytest.mark.full
@pytest.mark.parametrize("leak", [OVER_A_SET, BY_THE_WALL_CLOCK, BY_ADDRESS])
def test_the_trace_hash_reveals_nondeterminism(leak: str) -> None:
    """A negative control, in which code iterates over a set, reads the real clock or uses a memory address."""
    assert 1 < len(outputs(LEAKS.format(leak=leak)))


def test_the_real_duration_of_a_simulated_sync_does_not_change_the_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def trace_hash(sync_ns: int) -> str:
        monkeypatch.setattr("quorate.cluster.storage.commit.perf_counter_ns", count(step=sync_ns).__next__)
        return run(1, RunSettings(faults_ns=SECOND, clients=1)).trace_hash

    assert trace_hash(1) == trace_hash(SECOND)


def test_tracing_produces_output_without_changing_the_run() -> None:
    settings = RunSettings(faults_ns=2 * SECOND, fault_ns=200 * MILLISECOND, weights={"kill": 1, "partition": 1})
    silent, loud = run(2, settings), run(2, settings, trace=True)

    assert silent.trace_hash == loud.trace_hash
    assert ([], silent.calls) == (silent.lines, loud.calls)
    assert any("became leader" in line for line in loud.lines)


@pytest.mark.full
def test_different_seeds_give_different_runs() -> None:
    assert 3 == len({run(seed, RunSettings(faults_ns=SECOND)).trace_hash for seed in range(3)})
