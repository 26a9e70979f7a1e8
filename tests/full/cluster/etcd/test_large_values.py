"""Values near etcd's limit, and a history above the default limits, on real nodes: through both APIs, a restart and a backup."""

import base64
import json
from functools import partial
from pathlib import Path

import httpx

from quorate.cluster.local import LocalCluster
from quorate.errors import ChangeRefused
from quorate.sync import connect
from tests.support.cluster.processes import follower, running_cluster, wait_complete
from tests.support.etcd.servers import Etcdctl
from tests.support.terminal import Terminal, succeeded
from tests.support.waiting import PATIENCE_S, wait_until

VALUE_BYTES = 1_572_000
"""Together with its key, such a value is just below 1.5 MiB."""
SETTINGS = {"services": {"keyvalue": {"history_mib": 128}}, "store": {"quota_mib": 1024}, "timing": {"election_timeout_ms": 3000}}


def takes_snapshot(cluster: LocalCluster, name: str) -> bool:
    """Returns False while an automatic snapshot is in progress."""
    try:
        cluster.call(name, "snapshot", "default", timeout_s=PATIENCE_S)
    except ChangeRefused:
        return False
    return True


def test_large_values_pass_through_a_follower_and_a_long_history_survives_a_restart_and_a_backup(tmp_path: Path) -> None:
    first, second = "1" * VALUE_BYTES, "2" * VALUE_BYTES
    with running_cluster(tmp_path / "old", etcd=True, settings=SETTINGS) as cluster:
        endpoint = cluster.etcd_address(follower(cluster))
        etcdctl = Etcdctl(endpoint)
        revision = etcdctl.json("put", "secret", stdin=first)["header"]["revision"]
        request = {"key": base64.b64encode(b"secret").decode(), "value": base64.b64encode(second.encode()).decode(), "prev_kv": True}
        replaced = httpx.post(f"http://{endpoint}/v3/kv/put", json=request, timeout=PATIENCE_S, trust_env=False).json()
        assert first.encode() == base64.b64decode(replaced["prev_kv"]["value"])
        assert "request is too large" in etcdctl.error("put", "secret", stdin=first + "1" * 1_000)
        with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            for _ in range(24):  # Each change counts with both values, so these exceed the default of 64 MiB.
                client.put("secret", first)
        for name in cluster.names:
            wait_until(partial(takes_snapshot, cluster, name), f"{name} takes a snapshot")

        cluster.restart()
        wait_complete(cluster)

        with etcdctl.started("watch", "secret", "--prev-kv", f"--rev={revision + 1}", "--write-out=json") as watch:
            event = json.loads(watch.stdout.readline())["Events"][0]
        assert [first.encode(), second.encode()] == [base64.b64decode(event[pair]["value"]) for pair in ("prev_kv", "kv")]
        succeeded(Terminal(tmp_path / "old")("backup", str(tmp_path / "backup")))

    with LocalCluster.create(tmp_path / "new", nodes=1, etcd=True, settings=SETTINGS) as restored:
        restored.start()  # This writes the node's configuration file.
        restored.kill()
        restored.wipe("n1")
        succeeded(Terminal(tmp_path / "new")("restore", str(tmp_path / "backup"), "--config", str(restored.directory.config_path("n1"))))
        restored.start()
        wait_complete(restored)

        assert f"{first}\n" == Etcdctl(restored.etcd_endpoints)("get", "secret", "--print-value-only")
        assert 128 << 20 == restored.status("n1").groups["default"].history_bytes_max
