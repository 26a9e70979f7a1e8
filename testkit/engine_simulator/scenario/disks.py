"""Scenario verbs for disks and snapshots. The faults are modelled in world/disk.py and have the same names as the random faults."""

from quorate.testkit.engine_simulator.scenario.context import CommandError, ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, verb


@verb("hold NODE")
def hold(context: ScenarioContext, arguments: Arguments) -> None:
    """Suspends syncing on NODE's disk until the next `sync` command."""
    arguments.node().disk.held = True


@verb("sync NODE [COUNT]")
def sync(context: ScenarioContext, arguments: Arguments) -> None:
    """Syncs all pending batches on NODE's disk and cancels `hold`. With COUNT, syncs only that many batches, and `hold` stays in effect."""
    node = arguments.node()
    node.disk.release(arguments.number("COUNT", least=1) if arguments.more else None)


@verb("slow-disk NODE COUNT")
def slow_disk(context: ScenarioContext, arguments: Arguments) -> None:
    """Makes each sync of NODE's disk take COUNT ticks of global time, which `wait` and `run` advance. A COUNT of 0 restores
    normal speed.
    """
    node = arguments.node()
    context.world.sync_ns[node.name] = arguments.number("COUNT") * context.world.settings.tick_ns


@verb("fail-disk NODE")
def fail_disk(context: ScenarioContext, arguments: Arguments) -> None:
    """Makes NODE's next sync fail with EIO. Its replica stops and sends nothing until it is restarted."""
    arguments.running().disk.fail()


@verb("full-disk NODE")
def full_disk(context: ScenarioContext, arguments: Arguments) -> None:
    """Makes writes to NODE's disk fail with ENOSPC. Its replica stops at the next write and cannot start until there is free space."""
    arguments.node().disk.full = True


@verb("make-room NODE")
def make_room(context: ScenarioContext, arguments: Arguments) -> None:
    """Frees space on NODE's full disk."""
    arguments.node().disk.full = False


@verb("flip-bit NODE")
def flip_bit(context: ScenarioContext, arguments: Arguments) -> None:
    """Flips a bit in any batch of NODE's log except the last one. NODE detects the corruption at its next start and refuses to start."""
    node = arguments.node()
    if not node.disk.flip_bit():
        raise CommandError(f"cannot flip a bit because the log of {node.name} has fewer than two batches")


@verb("wipe-disk NODE")
def wipe_disk(context: ScenarioContext, arguments: Arguments) -> None:
    """Replaces the disk of NODE, which must be down, with an empty one. NODE keeps its name. To make it a working member again, use `change
    ... remove` and `change ... add`.
    """
    node = arguments.node()
    if node.core is not None:
        raise CommandError(f"{node.name} is running; kill it first")
    context.world.wipe(node)


@verb("snapshot NODE")
def snapshot(context: ScenarioContext, arguments: Arguments) -> None:
    """Makes NODE take a snapshot of its state and compact its log once the snapshot is durable."""
    node = arguments.running()
    done = node.snapshots.freeze()
    context.record(node.name, f"takes a snapshot at {node.machine.applied}" if done else "has nothing durable to take a snapshot of")


def finish(context: ScenarioContext, *, broken: bool) -> None:
    transfers, context.world.transfers = context.world.transfers, []
    for source, transfer, image in transfers:
        context.world.finish(source, source.incarnation, transfer, image, broken)


@verb("stream")
def stream(context: ScenarioContext, arguments: Arguments) -> None:
    """Completes all snapshot transfers in progress."""
    finish(context, broken=False)


@verb("break")
def break_(context: ScenarioContext, arguments: Arguments) -> None:
    """Makes all snapshot transfers in progress fail."""
    finish(context, broken=True)
