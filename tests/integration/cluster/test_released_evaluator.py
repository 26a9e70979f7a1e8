"""The key-value state machine gives the same bytes as the latest release for every log that this release can have written."""

import os
import subprocess
import sys

import pytest

from tests.deterministic.cluster.kv import random_deletions, random_logs
from tests.support.older_release import RELEASE_0_3, RELEASE_0_4, install_older_release
from tests.support.paths import ROOT


def run(folder, environment, *arguments):
    command = [sys.executable, "-P", *map(str, arguments)]
    return subprocess.run(command, env=os.environ | environment, cwd=folder, stdout=subprocess.PIPE, text=True, check=True).stdout


@pytest.mark.exhaustive(keep=1)
@pytest.mark.full
@pytest.mark.parametrize(("first_seed", "count"), [(seed, 50) for seed in range(0, 1_000, 50)])
def test_random_logs_give_the_results_and_snapshots_of_the_latest_release(tmp_path, first_seed, count):
    released = install_older_release(tmp_path / "released", RELEASE_0_3)
    assert str(tmp_path) in run(tmp_path, released, "-c", "import quorate.cluster.kv.keyvalue as module; print(module)")

    expected, actual = (run(tmp_path, each, random_logs.__file__, first_seed, count).splitlines() for each in (released, {}))

    assert 301 * count == len(expected)
    for expected_line, actual_line in zip(expected, actual, strict=True):
        assert expected_line == actual_line


@pytest.mark.full
@pytest.mark.parametrize(("first_seed", "count"), [(0, 30), pytest.param(30, 70, marks=pytest.mark.exhaustive)])
def test_deletions_in_the_background_cannot_be_told_from_those_of_release_0_4(tmp_path, first_seed, count):
    released = install_older_release(tmp_path / "released", RELEASE_0_4)
    released["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    assert str(tmp_path) in run(tmp_path, released, "-c", "import quorate.cluster.kv.keyvalue as module; print(module)")

    expected, actual = (
        run(tmp_path, each, random_deletions.__file__, first_seed, count).splitlines() for each in (released, {"PYTHONPATH": str(ROOT)})
    )

    assert len(expected) > random_deletions.COMMAND_COUNT * count
    for expected_line, actual_line in zip(expected, actual, strict=True):
        assert expected_line == actual_line
