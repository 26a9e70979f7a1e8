"""The benchmark scripts/primitives/lock_speed.py runs, and counts two round trips for an uncontended lock on PostgreSQL."""

import re
import subprocess
import sys

from tests.support.paths import ROOT


def test_a_short_run_fills_every_table() -> None:
    options = ["--backends", "pgbouncer", "advisory", "--waiters", "3", "--scale", "0.2"]
    script = ROOT / "scripts" / "primitives" / "lock_speed.py"
    done = subprocess.run([sys.executable, str(script), *options], capture_output=True, text=True, timeout=200)

    assert 0 == done.returncode, done.stderr
    assert 5 == done.stdout.count("PgBouncer") == done.stdout.count("Advisory locks"), done.stderr
    assert re.search(r"(?m)^PgBouncer.* 2\.\d$", done.stdout), done.stdout
