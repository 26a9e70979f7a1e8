"""A node that creates a data directory at a relative path reports it, and finds it again from another directory."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import PATIENCE_S

CONFIG = """cluster = "example"
node = "n1"
data = "n1"
peer.listen = "127.0.0.1:0"
client.listen = "127.0.0.1:0"
members.n1 = { number = 1, peer = "127.0.0.1:0", client = "127.0.0.1:0" }
logging.level = "error"
"""


def failed_start(file: Path, directory: Path) -> str:
    """Starts a node that ends by itself, because a pipe is in the place of its data directory. Returns its standard error."""
    file.write_text(CONFIG)
    directory.mkdir()
    os.mkfifo(directory / "n1")
    command = [Path(sys.executable).with_name("quorate"), "node", "--config", file]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=PATIENCE_S).stderr


def test_no_log_level_hides_a_new_data_directory(tmp_path: Path) -> None:
    assert f"creating the new, empty data directory {tmp_path / 'first/n1'}" in failed_start(tmp_path / "n1.toml", tmp_path / "first")


def test_a_node_notes_where_its_relative_path_has_led(tmp_path: Path) -> None:
    failed_start(tmp_path / "n1.toml", tmp_path / "first")
    data = tmp_path / "first/n1"
    data.unlink()
    data.mkdir()
    (data / "identity.json").write_text('{"cluster": "example", "node": "n1"}')

    assert f"n1 has data in {data}" in failed_start(tmp_path / "n1.toml", tmp_path / "second")
