"""The benchmark of a light client beside expensive requests runs on all three systems."""

import json

from tests.support.bench import bench
from tests.support.etcd.servers import require


def test_a_load_is_measured_on_both_ports_and_on_etcd(tmp_path):
    require("etcd")
    done = bench("--expensive", "--quick", "--against", "etcd", "--loads", "past-watches", "--secs", "0.2", "--json", tmp_path / "rows")

    assert 0 == done.returncode, done.stderr
    rows = [row for row in map(json.loads, (tmp_path / "rows").read_text().splitlines()) if row["op"] == "past-watches"]
    assert {"quorate": True, "etcd-api": True, "etcd": False} == {row["system"]: bool(row["longest_step_ms"]) for row in rows}
    for row in rows:
        assert row["light_outcomes"]["done"] and row["load_outcomes"]["done"]
        assert f"| idle | {row['system']} |" in done.stdout and f"| past-watches | {row['system']} |" in done.stdout
