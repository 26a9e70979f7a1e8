"""A command ends before somebody else may get in, whatever it does about signals. Its lease is made up; its processes are real."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from quorate.cluster.runtime.clock import BootClock
from quorate.primitives.held_command import TO_END_SHARE, Ended, Signals, run_held
from tests.support.waiting import doubling, until

TTL_S = 120.0
TOLD_AFTER_S = 0.75
"""For the shell to set its traps."""
NOTES_SIGTERM = "trap 'echo told >> notes; exit 0' TERM; sleep 60 & wait"
IGNORES_SIGTERM = "(trap '' TERM; exec sleep 60) & echo $! > child; trap 'echo told >> notes' TERM; wait; wait"


class Held:
    """Renewed for as long as it says; otherwise its command is due to be told soon."""

    def __init__(self, *, is_renewed: bool, ttl_s: float = TTL_S) -> None:
        self.ttl_s = ttl_s
        self._is_renewed = is_renewed
        self._clock = BootClock()
        self._ends_ms = self._clock.now_ms() + round((TOLD_AFTER_S + ttl_s * TO_END_SHARE) * 1000)

    @property
    def left_ms(self) -> int:
        return round(self.ttl_s * 1000) if self._is_renewed else max(0, self._ends_ms - self._clock.now_ms())

    @property
    def is_certain(self) -> bool:
        return self.left_ms > 0


async def run(folder: Path, script: str, held: Held) -> Ended:
    with Signals() as signals:
        return await run_held(["sh", "-c", f"cd {folder}; {script}"], held, ttl=held.ttl_s, environment=os.environ, signals=signals)


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


async def test_a_command_that_ends_by_itself_is_not_touched(tmp_path: Path) -> None:
    ended = await run(tmp_path, "sleep 0.01; exit 3", Held(is_renewed=True))

    assert Ended(3, is_lost=False) == ended


async def test_a_command_killed_by_a_signal_has_the_code_that_shells_give(tmp_path: Path) -> None:
    assert Ended(128 + signal.SIGKILL, is_lost=False) == await run(tmp_path, "kill -9 $$", Held(is_renewed=True))


async def test_it_is_told_while_the_lease_still_lives(tmp_path: Path) -> None:
    held = Held(is_renewed=False)
    ended = await run(tmp_path, NOTES_SIGTERM, held)

    assert Ended(0, is_lost=True) == ended
    assert "told\n" == (tmp_path / "notes").read_text()


async def test_one_that_does_not_listen_is_killed_with_its_children_when_the_lease_ends(tmp_path: Path) -> None:
    for ttl_s in doubling(1.0, "it is told before it is killed"):
        ended = await run(tmp_path, IGNORES_SIGTERM, Held(is_renewed=False, ttl_s=ttl_s))
        if (tmp_path / "notes").exists():
            break

    assert Ended(128 + signal.SIGKILL, is_lost=True) == ended
    assert "told\n" == (tmp_path / "notes").read_text()
    await until(lambda: not is_alive(int((tmp_path / "child").read_text())), "the child is dead")


async def test_what_a_command_leaves_behind_when_it_is_told_to_end_is_killed(tmp_path: Path) -> None:
    ended = await run(tmp_path, "(trap '' TERM; exec sleep 60) & echo $! > child; trap 'exit 4' TERM; wait", Held(is_renewed=False))

    assert Ended(4, is_lost=True) == ended
    await until(lambda: not is_alive(int((tmp_path / "child").read_text())), "the child is dead")


async def test_signals_to_this_process_go_to_all_of_the_command(tmp_path: Path) -> None:
    child = "trap 'echo child; exit' HUP; echo ready; while :; do sleep 0.01; done"
    begin = f'trap : HUP; mkfifo pipe; sh -c "{child}" > pipe & exec 3< pipe; read line <&3'
    ended = await run(tmp_path, f"{begin}; kill -HUP {os.getpid()}; wait; cat <&3 > notes", Held(is_renewed=True))

    assert Ended(0, is_lost=False) == ended
    assert "child\n" == (tmp_path / "notes").read_text()


async def test_a_signal_while_no_command_runs_cancels_the_wait_for_it() -> None:
    with Signals() as signals:
        os.kill(os.getpid(), signal.SIGTERM)
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()

    assert signal.SIGTERM == signals.received
