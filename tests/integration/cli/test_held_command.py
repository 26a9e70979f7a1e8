"""A command ends before another holder can acquire, however it handles signals. The lease is a fake, and the processes are real."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cli.primitives.held_command import GRACE_SHARE, CommandResult, SignalForwarder, run_held
from tests.support.waiting import until

TTL_S = 3_600.0
STARTS_DEAF_CHILD = "trap '' TERM; sleep 600 & echo $! > child"


class FakeLease:
    """A lease whose time the command decides: it is about to expire once the file `ready` exists, and expires with the file `expire`."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @property
    def _left_ms(self) -> int:
        if (self._folder / "expire").exists():
            return 1
        return round(TTL_S * 1000 * (GRACE_SHARE if (self._folder / "ready").exists() else 1))

    @property
    def is_valid(self) -> bool:
        return self._left_ms > 1


@pytest.fixture(autouse=True)
def looks_at_the_lease_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cli.primitives.held_command.CHECK_SHARE", 0.01 / TTL_S)


async def run(folder: Path, script: str) -> CommandResult:
    with SignalForwarder() as signals:
        return await run_held(["sh", "-c", f"cd {folder}; {script}"], FakeLease(folder), ttl=TTL_S, environment=os.environ, signals=signals)


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


async def test_a_command_that_ends_by_itself_is_not_signalled(tmp_path: Path) -> None:
    ended = await run(tmp_path, "sleep 0.01; exit 3")

    assert CommandResult(3, is_lost=False) == ended


@pytest.mark.full
def test_a_command_runs_on_a_python_without_ctypes(tmp_path: Path) -> None:
    program = f"""
import asyncio, pathlib, sys
sys.modules["ctypes"] = None
from {__name__} import run
sys.exit(asyncio.run(run(pathlib.Path("{tmp_path}"), "exit 3")).code)
"""
    assert 3 == subprocess.run([sys.executable, "-c", program], cwd=Path(__file__).parents[3], check=False).returncode


async def test_a_command_killed_by_a_signal_has_the_code_that_shells_give(tmp_path: Path) -> None:
    assert CommandResult(128 + signal.SIGKILL, is_lost=False) == await run(tmp_path, "kill -9 $$")


async def test_the_command_is_signalled_before_the_lease_expires(tmp_path: Path) -> None:
    ended = await run(tmp_path, "sleep 600 & trap 'echo signalled >> notes; exit 0' TERM; : > ready; wait")

    assert CommandResult(0, is_lost=True) == ended
    assert "signalled\n" == (tmp_path / "notes").read_text()


async def test_a_command_that_ignores_the_signal_is_killed_with_its_children_at_lease_expiry(tmp_path: Path) -> None:
    ended = await run(tmp_path, f"{STARTS_DEAF_CHILD}; trap 'echo signalled >> notes; : > expire' TERM; : > ready; wait; wait")

    assert CommandResult(128 + signal.SIGKILL, is_lost=True) == ended
    assert "signalled\n" == (tmp_path / "notes").read_text()
    await until(lambda: not is_alive(int((tmp_path / "child").read_text())), "the child is dead")


async def test_processes_left_by_a_terminated_command_are_killed(tmp_path: Path) -> None:
    ended = await run(tmp_path, f"{STARTS_DEAF_CHILD}; trap 'exit 4' TERM; : > ready; wait")

    assert CommandResult(4, is_lost=True) == ended
    await until(lambda: not is_alive(int((tmp_path / "child").read_text())), "the child is dead")


async def test_signals_are_forwarded_to_all_processes_of_the_command(tmp_path: Path) -> None:
    child = "trap 'echo child; exit' HUP; echo ready; while :; do sleep 0.01; done"
    begin = f'trap : HUP; mkfifo pipe; sh -c "{child}" > pipe & exec 3< pipe; read line <&3'
    ended = await run(tmp_path, f"{begin}; kill -HUP {os.getpid()}; wait; cat <&3 > notes")

    assert CommandResult(0, is_lost=False) == ended
    assert "child\n" == (tmp_path / "notes").read_text()


async def test_a_signal_while_no_command_runs_cancels_the_wait_for_it() -> None:
    with SignalForwarder() as signals:
        os.kill(os.getpid(), signal.SIGTERM)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()

    assert signal.SIGTERM == signals.received


@pytest.mark.parametrize("ending", ["kill $$", "trap 'exit 1' TERM; kill $PPID; wait"])
async def test_the_children_of_an_interrupted_command_do_not_outlive_the_lock(tmp_path: Path, ending: str) -> None:
    words = ["sh", "-c", f"cd {tmp_path}; {STARTS_DEAF_CHILD}; trap - TERM; {ending}"]
    with SignalForwarder() as signals:
        ended = await run_held(words, FakeLease(tmp_path), ttl=0.05, environment=os.environ, signals=signals)

    assert not ended.is_lost
    await until(lambda: not is_alive(int((tmp_path / "child").read_text())), "the child is dead")
