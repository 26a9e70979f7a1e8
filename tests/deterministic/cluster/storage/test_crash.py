"""Crashes the journal at every step of its disk work. Every batch that was reported durable survives, and none survives partially.

The workload rolls segments, recycles them, rewrites an idle group, truncates and takes snapshots. The model follows the Storage contract: a
recovered state must equal the model's after some prefix of each group's batches that includes all acknowledged ones.
"""

from dataclasses import dataclass, field
from errno import EIO
from pathlib import Path
from random import Random

import pytest

from quorate.cluster.storage.errors import DamagedLog
from quorate.cluster.storage.files import RealFiles
from quorate.protocols.core import Effects, Recovered
from quorate.testkit.node_faults.faulty_files import Crash, Faults, FaultyFiles
from tests.contracts.storage import Promised, batch, entry, snapshot
from tests.support.cluster.storage.world import JournalWorld
from tests.support.seeds import first_in_gate

GROUPS = ("busy", "idle", "also")
BATCHES = 60


@dataclass
class Model:
    """A group's states after each of its batches, and how many of them were reported durable."""

    states: list[Recovered] = field(default_factory=lambda: [Recovered()])
    acknowledged: int = 0

    def apply(self, effects: Effects) -> None:
        last = self.states[-1]
        state = Recovered(last.promise, last.snapshot, list(last.entries))
        if effects.snapshot is not None:
            state.snapshot = effects.snapshot
        floor = 0 if state.snapshot is None else state.snapshot.index
        state.entries = [each for each in state.entries if each.index > floor]
        if effects.truncate is not None:
            state.entries = [each for each in state.entries if each.index <= effects.truncate]
        if effects.promise is not None:
            state.promise = effects.promise
        new = {each.index for each in effects.entries}
        state.entries = sorted([each for each in state.entries if each.index not in new] + effects.entries, key=lambda each: each.index)
        self.states.append(state)

    def acknowledge(self, serial: int) -> None:
        assert serial >= self.acknowledged, (serial, self.acknowledged)
        self.acknowledged = serial


def workload(rng: Random) -> list[tuple[str, Effects]]:
    """Batches for three groups, the second of which soon falls silent, still holding entries."""
    last = dict.fromkeys(GROUPS, 0)
    mark = dict.fromkeys(GROUPS, 0)
    serial = dict.fromkeys(GROUPS, 0)
    made: list[tuple[str, Effects]] = []
    for number in range(BATCHES):
        name = "idle" if number < 2 else rng.choice(("busy", "busy", "also"))
        serial[name] += 1
        truncate = max(mark[name], last[name] - 2) if rng.random() < 0.2 else None
        if truncate is not None:
            last[name] = truncate
        marked = None
        if name != "idle" and last[name] > mark[name] + 3:
            mark[name] = last[name] - 1
            marked = snapshot(mark[name])
        entries = [entry(last[name] + step, number + 1, rng.randbytes(rng.randint(1, 700))) for step in range(1, rng.randint(1, 3))]
        last[name] += len(entries)
        promise = Promised(number, name) if number < 2 or rng.random() < 0.2 else None
        made.append((name, batch(serial[name], *entries, truncate=truncate, snapshot=marked, promise=promise)))
    return made


def run(world: JournalWorld, models: dict[str, Model], rng: Random) -> None:
    for name, effects in workload(rng):
        models[name].apply(effects)
        world.storage(name).write(effects, models[name].acknowledge)
        if rng.random() < 0.7:
            world.journal.step()
            world.loop.run()
    world.settle()


def life(
    directory: Path, seed: int, crash_at: int | None, faults: Faults | None = None, *, tear: bool = True, fail_at: int | None = None
) -> int:
    """Runs until a crash, or with a disk that fails from a given step, then recovers and checks the state. Returns the step count."""
    files = FaultyFiles(RealFiles(), faults, sync_below=False)

    def fail(step: str) -> None:
        if files.step_count == fail_at:
            files.faults = Faults(fail_sync=EIO) if seed % 2 else Faults(fail_write=EIO)

    files.trace = fail
    models = {name: Model() for name in GROUPS}
    files.crash_at = crash_at
    world: JournalWorld | None = None
    try:
        world = JournalWorld(str(directory), files)
        run(world, models, Random(seed))
    except (Crash, OSError) as end:
        assert isinstance(end, Crash) or world is None, "only opening the log may raise an exception"
    steps = files.step_count
    files.crash(Random(seed * 1000 + steps) if tear else None)
    again = JournalWorld(str(directory), files)
    for name, model in models.items():
        back = again.storage(name).load()
        wrote = [number for number, state in enumerate(model.states) if state == back]
        assert wrote, f"{name}: a state that never was: {back}"
        assert wrote[-1] >= model.acknowledged, f"{name}: batch {model.acknowledged} was reported as durable, recovered {wrote}"
    # The recovered log must accept further writes.
    acknowledged: list[int] = []
    again.storage("busy").write(batch(1, entry(10_000)), acknowledged.append)
    again.settle()
    assert [1] == acknowledged
    return steps


@pytest.fixture(scope="module")
def step_count(tmp_path_factory: pytest.TempPathFactory) -> int:
    return life(tmp_path_factory.mktemp("whole"), 7, None)


def test_the_workload_reaches_every_part_of_the_log(tmp_path: Path) -> None:
    world = JournalWorld(str(tmp_path))
    run(world, {name: Model() for name in GROUPS}, Random(7))
    counters = world.journal.counters

    assert counters.roll_count > 5
    assert counters.released_count > 2
    assert counters.rewritten_count > 0
    assert counters.merged_count > 5
    assert world.journal.segment_count <= world.options.segments_max + 1


@pytest.mark.parametrize("tear", [False, True])
def test_a_crash_at_any_step_loses_nothing_that_was_reported_durable(tmp_path: Path, step_count: int, tear: bool) -> None:
    for crash_at in range(step_count):
        life(tmp_path / f"{crash_at}", 7, crash_at, tear=tear)


@pytest.mark.parametrize("seed", first_in_gate([7, 8]))
def test_a_disk_that_fails_from_any_step_on_loses_nothing_that_was_reported_durable(tmp_path: Path, step_count: int, seed: int) -> None:
    for fail_at in range(step_count):
        life(tmp_path / f"{fail_at}", seed, None, fail_at=fail_at)


@pytest.mark.parametrize("faults", [Faults(fail_sync=EIO), Faults(fail_write=EIO)], ids=["sync", "write"])
def test_data_that_a_restart_reads_after_a_failure_survives_a_power_cut(tmp_path: Path, step_count: int, faults: Faults) -> None:
    """The process ends and the machine runs on, so the next process reads pages that may never have reached the disk."""
    acknowledged_less = 0
    for fail_at in range(step_count):
        files = FaultyFiles(RealFiles(), sync_below=False)
        world = JournalWorld(str(tmp_path / f"{fail_at}"), files)

        def fail(step: str, files: FaultyFiles = files, fail_at: int = fail_at) -> None:
            if files.step_count == fail_at:
                files.faults = faults

        files.trace = fail
        models = {name: Model() for name in GROUPS}
        run(world, models, Random(7))
        world.journal.close()
        files.trace, files.faults = None, Faults()
        world.start()
        read = {name: world.storage(name).load() for name in GROUPS}
        acknowledged_less += any(read[name] != model.states[model.acknowledged] for name, model in models.items())
        world.crash()

        assert read == {name: world.storage(name).load() for name in GROUPS}
    # A batch whose write failed is there in part, and is cut off; one whose sync failed can be read.
    assert (acknowledged_less > 0) == (faults.fail_sync is not None)


def test_without_fdatasync_the_same_crashes_lose_acknowledged_writes(tmp_path: Path, step_count: int) -> None:
    caught = 0
    for crash_at in range(0, step_count, 5):
        try:
            life(tmp_path / f"{crash_at}", 7, crash_at, Faults(skip_sync=True), tear=False)
        except AssertionError, DamagedLog:
            caught += 1

    assert caught > step_count // 5 // 2
