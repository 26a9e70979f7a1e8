"""`quorate chaos` as a person types it, on a cluster that `quorate up --proxy --faults` started. However it ends, no fault remains."""

import asyncio
import json
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cluster.processes import wait_complete
from tests.support.terminal import Terminal, succeeded
from tests.support.waiting import doubling, until


class ChaosTerminal(Terminal):
    def chaos(self, *words: str) -> dict[str, Any]:
        answer = self.json("chaos", *words)
        assert isinstance(answer, dict)
        return answer

    def hold(self, *words: str) -> subprocess.Popen[str]:
        """Runs a fault in the foreground, and returns once the command has reported it."""
        running = self.begin("chaos", *words)
        assert running.stdout is not None
        assert "press Ctrl-C to end it" in running.stdout.readline()
        return running

    @property
    def cluster(self) -> LocalCluster:
        return LocalCluster.open(self.directory, attached=False)


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[ChaosTerminal]:
    made = ChaosTerminal(tmp_path / "cluster")
    up = made("up", "--proxy", "--faults", "--detach")
    try:
        succeeded(up)
        wait_complete(made.cluster)
        yield made
    finally:
        made("down", "--wipe", "--yes")


def test_links_are_cut_inspected_and_healed_by_their_id(terminal: ChaosTerminal) -> None:
    reported = terminal.chaos("isolate", "leader", "--for", "5m")
    [leader] = reported["nodes"]
    status = terminal.chaos("status")
    healed = terminal.chaos("heal", reported["id"])
    again = terminal("chaos", "heal", reported["id"])
    unknown = terminal("chaos", "heal", "nobody-1")

    assert {f"{leader}>{other}" for other in ("n1", "n2", "n3") if other != leader} <= set(reported["links"])
    assert {name for name, link in status["links"].items() if link["does"] == "cut"} == set(reported["links"])
    assert {"id": reported["id"], "ended": "healed"} == healed
    assert (0, f"{reported['id']} is healed.\n") == (again.code, again.out)
    assert (2, True) == (unknown.code, "unknown fault transaction 'nobody-1'" in unknown.err)


def test_healing_an_expired_fault_is_not_an_error(terminal: ChaosTerminal) -> None:
    for seconds in doubling(0.2, "frames are delayed"):
        reported = terminal.chaos("delay", "1ms", "--for", f"{seconds}s", "--hold")
        if reported["touched"]["frames delayed"] > 0:
            break
    late = terminal("chaos", "heal", reported["id"])

    assert reported["ended"] is True
    assert late.out in (f"{reported['id']} had already expired.\n", f"{reported['id']} is healed.\n")


def test_heal_reports_the_disk_and_clock_faults_that_it_ends(terminal: ChaosTerminal) -> None:
    terminal.chaos("slow-disk", "n2", "3ms", "--for", "5m")
    terminal.chaos("clock", "n3", "-300ms", "--for", "5m")
    status = terminal.chaos("status")
    healed = terminal.chaos("heal")

    assert {"sync_delay_ms": 3} == status["nodes"]["n2"]["disk"]
    assert -300 == status["nodes"]["n3"]["clock_offset_ms"]
    assert (True, ["n2"], ["n3"], 9) == tuple(healed[name] for name in ("healed", "disks", "clocks", "probed"))


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_signal_ends_a_pause_early(terminal: ChaosTerminal, number: signal.Signals) -> None:
    with terminal.hold("pause", "n1", "--for", "5m") as running:
        assert terminal.cluster.record.nodes["n1"].paused
        running.send_signal(number)

        assert 0 == running.wait(60)
    assert not terminal.cluster.record.nodes["n1"].paused


async def test_a_paused_node_resumes_although_the_command_was_killed(terminal: ChaosTerminal) -> None:
    with terminal.hold("pause", "n1", "--for", "5m") as running:
        assert terminal.cluster.record.nodes["n1"].paused
        running.kill()
    await until(lambda: not terminal.cluster.record.nodes["n1"].paused, "n1 resumes", blocking=True)


def test_a_killed_node_is_restarted_however_the_command_ends_and_outlives_it(terminal: ChaosTerminal) -> None:
    with terminal.hold("kill", "one-follower", "--for", "5m") as running:
        [dead] = [name for name in terminal.cluster.names if not terminal.cluster.is_running(name)]
        running.send_signal(signal.SIGINT)

        assert 0 == running.wait(60)
    terminal.cluster.wait_ready(dead)


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize("verb", ["kill", "stop", "clone", "roll-back-disk", "wipe-disk", "remove"])
def test_a_healed_fault_ends_its_command_and_does_not_restart_a_stopped_cluster(terminal: ChaosTerminal, verb: str) -> None:
    with terminal.hold(verb, "n3", "--for", "1h") as running:
        try:
            healed = terminal("chaos", "heal")
            succeeded(terminal("down"))
            out, _ = running.communicate(timeout=60)
        finally:
            running.terminate()

    assert ("Started: n3." if verb in ("kill", "stop") else f"Ended node faults: {verb} n3.") in healed.out
    assert (0, True) == (running.returncode, "Another command ended the fault early." in out)
    assert not terminal.cluster.is_running("n3")


async def test_killed_and_removed_nodes_are_restored_although_the_command_was_killed(terminal: ChaosTerminal) -> None:
    """The faults are a killed node and a removed member. A second heal finds nothing, because both are restored permanently."""
    cluster = terminal.cluster
    with terminal.hold("kill", "n3", "--for", "5m") as running:
        assert not cluster.is_running("n3")
        running.kill()
    await until(lambda: cluster.is_running("n3"), "n3 is started again", blocking=True)
    cluster.wait_ready("n3")
    with terminal.hold("remove", "n3", "--for", "5m") as running:
        assert "n3" not in voters(cluster)
        running.kill()
    await until(lambda: "n3" in voters(cluster), "n3 votes again", blocking=True)


@pytest.mark.exhaustive(keep=3)
@pytest.mark.parametrize("verb", ["kill", "wipe-disk", "stop", "restart", "flip-bit"])
async def test_a_node_is_restored_although_the_command_was_killed_during_injection(terminal: ChaosTerminal, verb: str) -> None:
    cluster = terminal.cluster
    pid = cluster.pid("n3")
    with terminal.begin("chaos", verb, "n3", "--for", "5m") as running:
        await until(lambda: cluster.pid("n3") != pid, "the fault begins", blocking=True)
        running.kill()
    await until(lambda: (replies := cluster.statuses()["n3"]) is not None and replies.ready, "n3 is ready", blocking=True)
    healed = terminal.chaos("heal")

    assert (True, [], [], []) == tuple(healed[name] for name in ("healed", "started", "replaced", "rejoined"))


@pytest.mark.parametrize("verb", ["clone", "roll-back-disk"])
async def test_the_copy_of_a_disk_is_deleted_although_the_command_was_killed(terminal: ChaosTerminal, verb: str) -> None:
    folder = terminal.cluster.directory.node_path("n3")
    with terminal.begin("chaos", verb, "n3", "--for", "5m") as running:
        [copy] = await until(lambda: [*folder.glob("*.copy.*/data")], "the disk is being copied")
        running.kill()

    await until(lambda: not copy.parent.exists(), "the copy is deleted")
    terminal.cluster.wait_ready("n3")


async def test_sigterm_ends_a_starting_fault_like_ctrl_c(terminal: ChaosTerminal) -> None:
    folder = terminal.cluster.directory.node_path("n3")
    with terminal.begin("chaos", "roll-back-disk", "n3", "--for", "5m") as running:
        [copy] = await until(lambda: [*folder.glob("*.copy.*/data")], "the disk is being copied")
        running.terminate()

        assert 130 == running.wait(120)
        assert "the fault has ended" in running.stderr.read()
    assert not copy.parent.exists()
    terminal.cluster.wait_ready("n3")


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_command_that_is_interrupted_again_says_that_its_fault_ends_later(terminal: ChaosTerminal, number: int) -> None:
    cluster = terminal.cluster
    with terminal.hold("stop", "n3", "--for", "5m") as running:
        with cluster.directory.changing():  # This lock keeps the command from starting n3, so the signals arrive during the cleanup.
            for _ in range(8):
                running.send_signal(number)
                await asyncio.sleep(0.25)  # Identical signals that are pending together count as one.

        assert 130 == running.wait(120)
        [message] = running.stderr.read().splitlines()
    pid = cluster.pid("n3")

    assert "the fault will end in the background" in message
    await until(lambda: cluster.pid("n3") != pid and cluster.is_running("n3"), "the watchdog restarts n3")
    cluster.wait_ready("n3")


async def test_a_member_votes_again_although_the_command_was_killed_while_it_became_a_learner(terminal: ChaosTerminal) -> None:
    with terminal.begin("chaos", "learner", "n3", "--for", "5m") as running:
        await until(lambda: "n3" not in voters(terminal.cluster), "n3 is taken out", blocking=True)
        running.kill()
    await until(lambda: "n3" in voters(terminal.cluster), "n3 votes again", blocking=True)


async def test_the_end_of_an_older_fault_leaves_that_of_another_command_alone(terminal: ChaosTerminal) -> None:
    with terminal.hold("slow-disk", "n2", "20ms", "--hold", "--for", "5m") as older:
        terminal.chaos("slow-disk", "n2", "50ms", "--for", "5m")
        older.send_signal(signal.SIGINT)

        assert 0 == older.wait(60)
    assert {"sync_delay_ms": 50} == terminal.chaos("status")["nodes"]["n2"]["disk"]
    terminal.chaos("heal")


def voters(cluster: LocalCluster) -> set[str]:
    """Returns the voters according to the leader."""
    replies = [each.groups["default"] for each in cluster.statuses().values() if each is not None]
    return {member.name for group in replies if group.role == "leader" for member in group.members if member.voter}


def test_events_are_followed(terminal: ChaosTerminal) -> None:
    with terminal.begin("chaos", "events", "--since", "0", "--json") as following:
        reported = terminal.chaos("cut", "n1:n2", "--for", "100ms")
        assert following.stdout is not None
        seen = set()
        for line in following.stdout:
            event = json.loads(line)
            if event.get("id") == reported["id"]:
                seen.add(event["event"])
            if "expired" in seen:
                break
        following.send_signal(signal.SIGINT)

        assert 0 == following.wait(60)
    assert {"faults", "expired"} == seen
