"""A node that creates a data directory at a relative path reports it."""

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


def test_no_log_level_hides_a_new_data_directory(tmp_path: Path) -> None:
    (tmp_path / "n1.toml").write_text(CONFIG)
    os.mkfifo(tmp_path / "n1")  # The node cannot create its directory, so it ends by itself.
    command = [Path(sys.executable).with_name("quorate"), "node", "--config", "n1.toml"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=PATIENCE_S)

    assert f"creating the new, empty data directory {tmp_path / 'n1'}" in done.stderr
