"""Applications work in interpreters that imitate macOS and Windows. tests/full/test_platforms.py covers the commands."""

import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.platforms.imitation import MACOS, WINDOWS, Imitation

RESULTS = ["get: hello", "lock: busy", "stock: 7", "gossip: second", "sync: hello"]


def test_an_application_on_windows_uses_a_cluster_and_gossip_survives_closed_ports(tmp_path: Path) -> None:
    windows = Imitation(WINDOWS, tmp_path)
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()

        assert RESULTS == windows.application(cluster.endpoints)
    assert 2 * ["0x9800000c 0", "0x9800000f 0"] == windows.calls("WSAIoctl")


@pytest.mark.full
def test_an_application_on_macos_embeds_a_node_that_flushes_the_drive(tmp_path: Path) -> None:
    macos = Imitation(MACOS, tmp_path)

    assert RESULTS == macos.application()
    flushed = {str(Path(path).relative_to(tmp_path)) for path in macos.calls("F_FULLFSYNC")}
    assert {"data", "data/wal", "data/wal/segment-0000000001.wal", "data/state.json.partial"} <= flushed
    assert [] == macos.calls("fsync")


def test_a_free_threaded_interpreter_is_refused_at_import() -> None:
    program = """
import sys, types
sys.version = "3.15.1 free-threading build"
sys.flags = types.SimpleNamespace(**{name: getattr(sys.flags, name) for name in dir(sys.flags)} | {"gil": None})
import quorate
"""

    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)

    assert "ImportError: Quorate does not support free-threaded Python" in ran.stderr
