"""Clients of this release and of an earlier one share locks on Redis and on ZooKeeper."""

import os
import subprocess
import sys
from contextlib import ExitStack
from itertools import accumulate
from pathlib import Path

import pytest

from tests.contracts.backends import name
from tests.support.lock_servers import redis_server, zookeeper_server
from tests.support.older_release import install_older_release
from tests.support.primitives import turn_taker
from tests.support.waiting import PATIENCE_S

__all__ = ["name", "redis_server", "zookeeper_server"]


@pytest.mark.parametrize("permits", [1, 3])
@pytest.mark.parametrize("backend", ["redis", "zookeeper"])
def test_old_and_new_clients_exclude_and_wake_each_other(backend: str, permits: int, name: str, tmp_path: Path, request) -> None:
    port, log = request.getfixturevalue(f"{backend}_server").port, tmp_path / "log"
    older = install_older_release(tmp_path / "older")
    words = [sys.executable, "-P", turn_taker.__file__, backend, str(port), name, str(permits), str(log)]
    with ExitStack() as started:
        programs = []
        for environment in (older, {}, {}):
            program = subprocess.Popen(words, env=os.environ | environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
            programs.append(started.enter_context(program))
            started.callback(program.kill)
        assert [True, False, False] == [program.stdout.readline().startswith(str(tmp_path)) for program in programs]
        for program in programs:
            program.stdin.close()
        assert [0, 0, 0] == [program.wait(PATIENCE_S) for program in programs]

    events = [int(line) for line in log.read_text().split()]
    tokens = [event for event in events if event > 0]
    assert max(accumulate(1 if event > 0 else -1 for event in events)) <= permits
    assert len(set(tokens)) == len(tokens) >= 3 * turn_taker.TASK_COUNT * turn_taker.TURN_COUNT
    assert permits > 1 or tokens == sorted(tokens)
