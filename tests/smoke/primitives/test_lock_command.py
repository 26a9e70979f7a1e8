"""`quorate lock` ends the command of a holder that is killed or paused."""

import signal
import time

from tests.support.primitives.lock_command import FOREVER, Holder, is_alive, shell
from tests.support.terminal import RUN_S, Terminal

__all__ = ["shell"]


def wait_until_dead(pid: int) -> None:
    deadline = time.monotonic() + RUN_S
    while is_alive(pid):
        assert time.monotonic() < deadline, f"{pid} lives on"
        time.sleep(0.02)


def test_a_killed_holder_takes_all_its_processes_along(shell: Terminal) -> None:
    holder = Holder(shell, "lock", "killed", "--ttl", "1")
    child = holder.child
    holder.process.kill()
    wait_until_dead(child)
    after = Holder(shell, "lock", "killed")

    assert after.fence > holder.fence
    after.process.terminate()
    after.end()


def test_a_holder_that_stands_still_past_its_ttl_has_no_command_any_more_when_the_next_one_gets_in(shell: Terminal) -> None:
    holder = Holder(shell, "lock", "stopped", "--ttl", "1", script=f"trap '' TERM; {FOREVER}")
    child = holder.child
    holder.process.send_signal(signal.SIGSTOP)
    looked = shell("lock", "stopped", "--", "sh", "-c", f"cat /proc/{child}/stat || true")
    holder.process.send_signal(signal.SIGCONT)

    assert 0 == looked.code
    assert looked.out == "" or "Z" == looked.out.split()[2], "it may only wait for its parent to hear of its end"
    code, said = holder.end()
    assert 125 == code
    assert f"token {holder.fence} is refused from now on" in said
