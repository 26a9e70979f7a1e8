"""Django's client, coordinator and operations follow tests/support/transactions/operations/table.py."""

import asyncio
import json
import subprocess
import sys

from tests.support.cluster.processes import running_cluster
from tests.support.databases import postgresql
from tests.support.paths import ROOT

__all__ = ["postgresql"]


def test_the_django_api_follows_the_table(tmp_path, postgresql):
    url = postgresql.url(asyncio.run(postgresql.new_database()), "psycopg")
    with running_cluster(tmp_path / "cluster", nodes=1) as cluster:
        command = [sys.executable, "-m", "tests.support.transactions.operations.world", str(tmp_path), url, cluster.endpoints]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)

    assert 0 == done.returncode, done.stderr
    assert [] == json.loads(done.stdout)
