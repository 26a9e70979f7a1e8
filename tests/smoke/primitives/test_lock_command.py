"""`quorate lock` ends the command of a holder that is killed, and the lock passes on."""

import pytest

from tests.support.primitives.lock_command import Holder, is_alive, shell
from tests.support.terminal import Terminal
from tests.support.waiting import wait_until

__all__ = ["shell"]


def test_killing_a_holder_kills_all_its_processes(shell: Terminal) -> None:
    """The TTL outlasts the test, so only the death of the holder can end the processes."""
    holder = Holder(shell, "lock", "killed", "--ttl", "600")
    child = holder.child
    holder.process.kill()

    wait_until(lambda: not is_alive(child), "the child of the command ends")


@pytest.mark.full
def test_the_lock_of_a_killed_holder_expires_and_the_next_holder_has_a_higher_token(shell: Terminal) -> None:
    holder = Holder(shell, "lock", "killed", "--ttl", "2")
    child = holder.child
    holder.process.kill()
    after = Holder(shell, "lock", "killed")

    assert after.fence > holder.fence
    assert not is_alive(child)
    after.process.terminate()
    after.end()
