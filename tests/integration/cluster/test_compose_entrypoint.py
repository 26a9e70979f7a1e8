"""The command with which the Compose files start a node. tests/full/docker runs it in containers."""

import os
import subprocess

import pytest
import yaml

from quorate.cluster.targets.compose import FIND_DATA
from tests.support.paths import ROOT


@pytest.mark.parametrize("file", ["docker-compose.yml", "docker-compose.proxy.yml"])
def test_the_data_directory_does_not_depend_on_the_spelling_of_the_engine(file, tmp_path):
    node = yaml.safe_load((ROOT / file).read_text().replace("${QUORATE_ENGINE:-raft}", "Multi-Paxos").replace("$$", "$"))["services"]["n1"]
    program = tmp_path / "quorate"
    program.write_text('#!/bin/sh\necho "$PPID $* $QUORATE_DATA"\n')
    program.chmod(0o755)
    environment = node["environment"] | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}

    printed = subprocess.check_output([*node["entrypoint"], *node["command"]], env=environment, text=True)

    restoring = subprocess.check_output(["bash", "-c", f"{FIND_DATA}; exec quorate node"], env=environment, text=True)

    assert printed == restoring
    assert f"{os.getpid()} node /engines/multipaxos\n" == printed  # The node must replace the shell, in order to receive signals.
