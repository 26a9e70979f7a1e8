"""Real nodes whose clients fill their disks."""

from contextlib import ExitStack
from pathlib import Path

import pytest

from quorate import Overloaded, connect
from quorate.cluster.local import LocalCluster
from tests.support.cluster.pages import fetch
from tests.support.shell import QUORATE, shell
from tests.support.tmpfs import tmpfs
from tests.support.waiting import PATIENCE_S, until


async def test_writes_are_refused_before_the_disks_are_full_and_resume_once_space_is_freed(tmp_path: Path) -> None:
    with ExitStack() as mounts, LocalCluster.create(tmp_path / "cluster") as cluster:
        cluster.configure_all({"disk": {"reserve_mib": 40}, "log": {"segment_mib": 1}})
        disks = [mounts.enter_context(tmpfs(cluster.data_path(name), 80)) for name in ("n1", "n2")]
        cluster.start()
        cluster.wait_ready()
        for disk in disks:
            (disk / "ballast").write_bytes(bytes(32 << 20))
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            with pytest.raises(Overloaded, match="low on disk: n1, n2"):
                for number in range(5_000):
                    await client.put(f"k{number}", bytes(10_000), timeout=4)

            await until(lambda: cluster.leader() == "n3", "the node that has room leads", blocking=True)
            assert f"MiB free for {disks[1]}.\nA majority of the voters is low" in shell(cluster, f"{QUORATE} status").stdout
            assert "quorate_disk_low 1.0" in fetch(cluster, "n1", "/metrics")
            assert 0 == shell(cluster, f"{QUORATE} del k0").returncode
            (disks[0] / "ballast").unlink()
            await client.put("again", "there is room")
