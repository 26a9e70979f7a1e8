"""Only one process can open a data directory."""

import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import DirectoryInUse
from quorate.cluster.storage.files import Files, RealFiles
from quorate.testkit.node_faults.faulty_files import FaultyFiles


def opened(path: Path, files: Files | None = None, *, cluster: str = "test", node: str = "n1", engine: str = "raft") -> DataDirectory:
    return DataDirectory.open(path, cluster=cluster, node=node, engine=engine, files=files or FaultyFiles(RealFiles(), sync_below=False))


def test_a_second_process_gets_an_error_that_names_the_directorys_owner(tmp_path: Path) -> None:
    program = f"""
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import DirectoryInUse
try:
    DataDirectory.open({str(tmp_path / "data")!r}, cluster="test", node="n1", engine="raft")
except DirectoryInUse as error:
    print(error)
"""
    with opened(tmp_path / "data"):
        output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
        with pytest.raises(DirectoryInUse):
            opened(tmp_path / "data")
        pid = (tmp_path / "data" / "lock").read_text().strip()

    assert f"{tmp_path}/data is in use by process {pid}" in output
    opened(tmp_path / "data").close()
