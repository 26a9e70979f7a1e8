"""A command that is held up by other clients of a remote cluster says so. tests/integration/cli/test_waits.py covers silent clusters."""

import subprocess
import sys

from quorate.sync import Lock, connect
from tests.support.cluster.processes import running_cluster


def test_a_command_names_the_lock_or_the_rate_limit_that_it_waits_for(tmp_path):
    with running_cluster(tmp_path, nodes=1) as cluster, connect(cluster.endpoints) as client, Lock("a", on=client, ttl=600):
        quorate = [sys.executable, "-m", "quorate.cli.main", "--endpoints", cluster.endpoints]
        subprocess.run([*quorate, "limit", "mail", "--rate", "1/h"], check=True)

        for line, what in ("lock a -- true", "the lock 'a'"), ("limit mail --rate 1/h", "the rate limit 'mail'"):
            with subprocess.Popen([*quorate, *line.split()], stderr=subprocess.PIPE, text=True) as command:
                try:
                    assert f"waiting for {what}\n" in command.stderr
                finally:
                    command.kill()
