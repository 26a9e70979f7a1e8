"""Scenario verbs for disks and snapshots. The faults are modelled in world/disk.py and have the same names as the random faults."""

from quorate.testkit.engine_simulator.scenario.context import CommandError, ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, verb


@verb("hold NODE")
def hold(scene: ScenarioContext, words: Arguments) -> None:
    """Stops NODE's disk from syncing until `sync`."""
    words.node().disk.held = True


@verb("sync NODE [COUNT]")
def sync(scene: ScenarioContext, words: Arguments) -> None:
    """Syncs all pending batches on NODE's disk and ends the hold. With COUNT, syncs only that many batches and keeps the hold."""
    node = words.node()
    node.disk.release(words.number("COUNT", least=1) if words.more else None)


@verb("slow-disk NODE COUNT")
def slow_disk(scene: ScenarioContext, words: Arguments) -> None:
    """Makes each sync of NODE's disk take COUNT ticks of true time, which `wait` and `run` advance. A COUNT of 0 restores normal speed."""
    node = words.node()
    scene.stage.sync_ns[node.name] = words.number("COUNT") * scene.stage.settings.tick_ns


@verb("fail-disk NODE")
def fail_disk(scene: ScenarioContext, words: Arguments) -> None:
    """Makes NODE's next sync fail with EIO. Its replica stops and sends nothing until it is restarted."""
    words.running().disk.fail()


@verb("full-disk NODE")
def full_disk(scene: ScenarioContext, words: Arguments) -> None:
    """Makes writes to NODE's disk fail with ENOSPC. Its replica stops at the next write and cannot start until there is free space."""
    words.node().disk.full = True


@verb("make-room NODE")
def make_room(scene: ScenarioContext, words: Arguments) -> None:
    """Frees space on NODE's full disk."""
    words.node().disk.full = False


@verb("flip-bit NODE")
def flip_bit(scene: ScenarioContext, words: Arguments) -> None:
    """Flips a bit in a batch of NODE's log other than the last. NODE detects the corruption at its next start and refuses to start."""
    node = words.node()
    if not node.disk.flip_bit():
        raise CommandError(f"the log of {node.name} must have at least two batches")


@verb("wipe-disk NODE")
def wipe_disk(scene: ScenarioContext, words: Arguments) -> None:
    """Gives NODE, which must be down, an empty disk under its old name. Replace the member with `change ... remove` and `change
    ... add`.
    """
    node = words.node()
    if node.core is not None:
        raise CommandError(f"{node.name} is running; kill it first")
    scene.stage.wipe(node)


@verb("snapshot NODE")
def snapshot(scene: ScenarioContext, words: Arguments) -> None:
    """Makes NODE take a snapshot of its state and compact its log once the snapshot is durable."""
    node = words.running()
    done = node.snapshots.freeze()
    scene.say(node.name, f"takes a snapshot at {node.machine.applied}" if done else "has nothing durable to take a snapshot of")


def finish(scene: ScenarioContext, *, broken: bool) -> None:
    transfers, scene.stage.transfers = scene.stage.transfers, []
    for source, transfer, image in transfers:
        scene.stage.finish(source, source.incarnation, transfer, image, broken)


@verb("stream")
def stream(scene: ScenarioContext, words: Arguments) -> None:
    """Completes all snapshot transfers in progress."""
    finish(scene, broken=False)


@verb("break")
def break_(scene: ScenarioContext, words: Arguments) -> None:
    """Makes all snapshot transfers in progress fail."""
    finish(scene, broken=True)
