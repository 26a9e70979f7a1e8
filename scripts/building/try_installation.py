"""Checks an installed wheel briefly: it is the expected build, and three of its nodes store a key.

python scripts/building/try_installation.py compiled
"""

import sys
import tempfile
from pathlib import Path

from quorate.builds import build_name
from quorate.cluster.local import LocalCluster
from quorate.sync import connect

TIMEOUT_S = 60
"""A shared build machine may need this long for an election."""


def main(expected: str) -> None:
    assert build_name() == expected, f"expected the {expected} build, got the {build_name()} build"
    with tempfile.TemporaryDirectory() as folder, LocalCluster.create(Path(folder, "cluster"), nodes=3) as cluster:
        cluster.start()
        cluster.wait_ready()
        with connect(cluster.endpoints, timeout=TIMEOUT_S) as client:
            client.put("greeting", "hello")
            assert client.get("greeting").value == b"hello"
            assert expected == client.status().build
    print(f"The {expected} build works.")


if __name__ == "__main__":
    main(*sys.argv[1:])
