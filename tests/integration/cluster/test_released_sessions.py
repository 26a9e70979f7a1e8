"""Storing results by batch gives the responses, evictions, snapshots and state hashes of a release that stores each on its own."""

import os
import subprocess
import sys

import pytest

from tests.deterministic.cluster.replica import random_sessions
from tests.support.older_release import RELEASE_0_4, install_older_release


@pytest.mark.parametrize(("first_seed", "count"), [(0, 6), pytest.param(6, 60, marks=pytest.mark.full)])
def test_random_writes_of_sessions_have_the_outcome_of_release_0_4(tmp_path, first_seed, count):
    def run(environment, *arguments):
        return subprocess.check_output([sys.executable, "-P", *map(str, arguments)], env=os.environ | environment, cwd=tmp_path, text=True)

    released = install_older_release(tmp_path / "released", RELEASE_0_4)
    assert str(tmp_path) in run(released, "-c", "import quorate; print(quorate)")

    expected, actual = (run(each, random_sessions.__file__, first_seed, count) for each in (released, {}))

    assert {"DONE", "EXPIRED", "STALE", "FULL", "EVICTED"} <= set(expected.split())
    for expected_line, actual_line in zip(expected.splitlines(), actual.splitlines(), strict=True):
        assert expected_line == actual_line
