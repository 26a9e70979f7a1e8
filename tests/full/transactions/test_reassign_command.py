"""A release dies in a saga, and the command that `quorate transactions` prints makes the renamed service refund the charge."""

import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.full.transactions.live_cluster import World
from tests.support.cli.command import Command
from tests.support.waiting import PATIENCE_S, wait_until

PROGRAM = """
import os, sys
from quorate.sync.transactions import Coordinator

coordinator = Coordinator(sys.argv[1], service='store')

@coordinator.action
def charge(path):
    open(path, "w").close()

@charge.cancel
def refund(path):
    os.remove(path)

with coordinator:
    if receipt := sys.stdin.read():
        with coordinator.begin():
            charge(receipt)
            os._exit(0)
"""


def test_the_printed_command_makes_the_renamed_service_refund(world: World, quorate: Command, tmp_path: Path) -> None:
    def deploy(folder: str, source: str) -> list[object]:
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "steps.py").write_text(source)
        return [sys.executable, tmp_path / folder / "steps.py", world.cluster.endpoints]

    def printed() -> list[str]:
        return re.findall(r"`quorate (.+)`", quorate("transactions", "--endpoints", world.cluster.endpoints).out)

    receipt = tmp_path / "receipt"
    subprocess.run(deploy("shop-41", PROGRAM), input=bytes(receipt), check=True, timeout=PATIENCE_S)
    with subprocess.Popen(deploy("shop-42", PROGRAM.replace("'store'", "'shop'")), stdin=subprocess.PIPE, cwd=tmp_path):
        wait_until(printed, "the list suggests a command")
        [command] = printed()
        assert receipt.exists()

        done = quorate(*shlex.split(command))
        assert (0, False) == (done.code, receipt.exists()), done
        assert ([], 1) == (printed(), quorate(*shlex.split(command)).code)
