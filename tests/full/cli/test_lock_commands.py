"""`quorate lock`, `elect` and `locks` as a person and a script use them: real processes on a real cluster."""

import os
import pty
import signal
from pathlib import Path

from tests.support.primitives.lock_command import FOREVER, Holder, is_alive, shell
from tests.support.terminal import COMMAND, RUN_S, Terminal
from tests.support.waiting import wait_until

__all__ = ["shell"]


def test_the_exit_code_comes_from_the_command_or_shows_why_it_did_not_run(shell: Terminal, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("no program")
    holder = Holder(shell, "lock", "codes")
    assert holder.child

    assert (124, "", True) == ((busy := shell("lock", "codes", "-t", "0", "--", "true")).code, busy.out, "has been held by" in busy.err)
    assert 124 == shell("lock", "codes", "--timeout", "0.1", "--", "true").code
    assert 7 == shell("lock", "free", "--", "sh", "-c", "exit 7").code
    assert 127 == shell("lock", "free", "--", str(tmp_path / "nothing")).code
    assert 126 == shell("lock", "free", "--", str(tmp_path / "text")).code
    assert 125 == shell("lock", "free", "--data", str(tmp_path / "no cluster"), "--", "true").code
    assert 2 == shell("lock", "free", "--shared", "--permits", "2", "--", "true").code
    holder.process.terminate()
    assert (128 + signal.SIGTERM, "") == holder.end()
    assert not is_alive(holder.child)


def test_permits_and_shared_holders_run_side_by_side(shell: Terminal) -> None:
    holders = [Holder(shell, "lock", "gpu", "--permits", "2") for _ in range(2)]
    holders += [Holder(shell, "lock", "config", "--shared") for _ in range(2)]

    assert all(holder.fence for holder in holders)
    assert 124 == shell("lock", "gpu", "--permits", "2", "-t", "0", "--", "true").code
    assert 124 == shell("lock", "config", "-t", "0", "--", "true").code
    table = shell("locks").out.splitlines()
    assert [("lock", "config")] * 2 + [("semaphore", "gpu")] * 2 == [tuple(row.split()[:2]) for row in table[1:]]
    for holder in holders:
        holder.process.terminate()
    assert {143} == {holder.end()[0] for holder in holders}


def test_a_force_release_terminates_the_command_and_admits_the_next_waiter(shell: Terminal) -> None:
    holder = Holder(shell, "lock", "broken")
    child = holder.child
    taken = shell("locks", "--break", "broken")
    code, output = holder.end()

    assert (0, f"force-released from {os.uname().nodename} (pid {holder.process.pid})\n") == taken[:2]
    assert (125, True) == (code, "force-released by an operator" in output)
    assert not is_alive(child)
    assert 0 == shell("lock", "broken", "-t", "0", "--", "true").code
    assert (1, "broken is not held\n") == shell("locks", "--break", "broken")[:2]


def test_deadlocked_scripts_are_shown(shell: Terminal, tmp_path: Path) -> None:
    script = f"echo in $QUORATE_FENCE; until test -e {tmp_path}/go; do sleep 0.05; done; {' '.join(COMMAND)} lock {{}} -- true"
    pairs = (("left", "right"), ("right", "left"))
    holders = [Holder(shell, "lock", mine, script=script.format(other)) for mine, other in pairs]
    assert all(holder.fence for holder in holders)
    (tmp_path / "go").touch()
    [circle] = wait_until(lambda: shell.json("locks")["deadlocks"], "the deadlock is reported")

    assert {"left", "right"} == {wait["name"] for wait in circle}
    assert "deadlock: " in shell("locks").out
    for holder in holders:
        holder.process.terminate()
    assert {holder.end()[0] for holder in holders} <= {0, 143}, "the second may continue once the first has exited"


def test_the_next_candidate_leads_when_the_leader_dies(shell: Terminal) -> None:
    watching = shell.begin("elect", "scheduler", "--watch")
    assert watching.stdout is not None
    assert "no leader\n" == watching.stdout.readline()
    first = Holder(shell, "elect", "scheduler", "--ttl", "3")
    child = first.child
    assert str(first.fence) == watching.stdout.readline().split()[0]

    # Nothing here waits for a process to start: the first one need not keep so short a lease meanwhile.
    waiting = shell.begin("elect", "scheduler", "--", "sh", "-c", "echo in $QUORATE_FENCE; exit 5")
    first.process.kill()
    out, _ = waiting.communicate(timeout=RUN_S)

    assert 5 == waiting.returncode
    assert int(out.split()[1]) > first.fence
    assert not is_alive(child)
    while watching.stdout.readline().split()[0] != out.split()[1]:
        pass  # there is no leader
    watching.send_signal(signal.SIGINT)
    watching.communicate(timeout=RUN_S)
    assert 0 == watching.returncode


def test_a_force_released_leader_campaigns_again(shell: Terminal) -> None:
    leader = Holder(shell, "elect", "again")
    child = leader.child
    assert 0 == shell("locks", "--break", "again").code
    assert leader.process.stdout is not None
    later = int(leader.process.stdout.readline().split()[1])

    assert later > leader.fence
    assert not is_alive(child)
    leader.process.terminate()
    assert 143 == leader.end()[0]


def test_a_command_reads_from_the_terminal_and_gets_ctrl_c(shell: Terminal) -> None:
    pid, terminal = pty.fork()
    if not pid:
        script = "read line; echo got $line; trap 'echo interrupted; exit 9' INT; kill -TSTP $$; echo ready; sleep 600 & wait"
        os.execve(COMMAND[0], [*COMMAND, "lock", "terminal", "--ttl", "30", "--", "sh", "-c", script], shell.environment)
    output = b""

    def read_until(words: bytes) -> None:
        nonlocal output
        while words not in output:
            output += os.read(terminal, 1024)

    os.write(terminal, b"hello\n")
    read_until(b"got hello")
    read_until(b"ready")
    os.write(terminal, b"\x03")
    read_until(b"interrupted")
    _, status = os.waitpid(pid, 0)
    os.close(terminal)

    assert 9 == os.waitstatus_to_exitcode(status)


def waiter_counts(shell: Terminal) -> list[int]:
    return [len(lock["waiting"]) for lock in shell.json("locks")["locks"]]


def test_a_terminated_waiter_does_not_block_others(shell: Terminal) -> None:
    holder = Holder(shell, "lock", "left")
    assert holder.fence
    waiting = shell.begin("lock", "left", "--ttl", "600", "--", "true")
    wait_until(lambda: [1] == waiter_counts(shell), "the waiter is listed")
    waiting.terminate()
    assert (143, ("", "")) == (waiting.wait(RUN_S), waiting.communicate())
    wait_until(lambda: [0] == waiter_counts(shell), "the waiter is no longer listed")
    holder.process.terminate()
    holder.end()


def test_the_command_of_a_holder_paused_past_its_ttl_ends_before_the_next_holder_acquires(shell: Terminal) -> None:
    holder = Holder(shell, "lock", "stopped", "--ttl", "3", script=f"trap '' TERM; {FOREVER}")
    child = holder.child
    holder.process.send_signal(signal.SIGSTOP)
    looked = shell("lock", "stopped", "--", "sh", "-c", f"cat /proc/{child}/stat || true")
    holder.process.send_signal(signal.SIGCONT)

    assert 0 == looked.code
    assert looked.out == "" or "Z" == looked.out.split()[2], "the process may remain only as a zombie"
    code, output = holder.end()
    assert 125 == code
    assert f"token {holder.fence} is no longer valid" in output


def test_a_leader_that_loses_its_lock_while_it_stops_does_not_campaign_again(shell: Terminal) -> None:
    leader = Holder(shell, "elect", "stops", script="trap 'trap - TERM; echo 1' TERM; echo in 1; while :; do sleep 0.05; done")
    assert leader.fence
    leader.process.terminate()
    assert leader.child
    assert 0 == shell("locks", "--break", "stops").code

    assert 125 == leader.end()[0]
