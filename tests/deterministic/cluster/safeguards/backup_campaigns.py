"""Backups of a simulated cluster and of its disks: what they hold, and that damaged ones are refused."""

import asyncio
from collections.abc import Iterator
from contextlib import redirect_stderr, suppress
from io import BytesIO, StringIO
from itertools import permutations
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from zlib import crc32

from pytest import MonkeyPatch

from quorate.cluster.backup.disk import take_from_disk
from quorate.cluster.backup.merging import UnrelatedBackups, merge
from quorate.cluster.backup.verification import verify
from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.config.settings import AccessConfig
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.leases import Leases
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.node.restored import rebuild
from quorate.cluster.node.services import make_machine
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP
from quorate.cluster.security.access.changes import Change
from quorate.cluster.storage.backups import FORMAT, FRAME, GROUP, MAGIC, START, BackupReader
from quorate.cluster.storage.errors import DamagedBackup, NewerFormat
from quorate.errors import QuorateError
from quorate.protocols.shared.sessions import plain
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.host import Host
from tests.deterministic.cluster.node.steps import do, is_quiet
from tests.deterministic.cluster.safeguards.restore_campaigns import (
    TIMEOUT_S,
    World,
    contents,
    copied_disk,
    old_cluster,
    restore_into,
    taken,
)
from tests.support.cluster.safeguards.campaign import Violation, check_agreement, faults, settings, wait_until

KEYS = ("k0", "k1", "k2")
NEXT_FORMAT = FORMAT + 1
USER = "a-user-of-the-cluster"


def backups_hold_all_writes(seed: int) -> None:
    """Each node gives one backup after the other, during writes and faults. One that succeeds is the state at one revision, which is not
    before any write that was acknowledged when it began."""
    with SimulatedCluster(seed, settings(timeout_ms=TIMEOUT_S * 1000)) as cluster:
        world, writes, backups, is_on = World(cluster), {}, [], True

        async def write():
            while is_on:
                key, value = world.rng.choice(KEYS), world.rng.randbytes(4)
                writes[(await world.client.put(key, value)).revision] = key, value
                await asyncio.sleep(world.rng.uniform(0, 0.02))

        async def back_up(client, node):
            while is_on:
                acknowledged = max(writes, default=0)
                with suppress(QuorateError):
                    backups.append((node, acknowledged, await taken(client, cluster.hosts[node].address)))
                await asyncio.sleep(world.rng.uniform(0, 0.4))

        cluster.start()
        wait_until(cluster, "the cluster is idle", lambda: is_quiet(cluster))
        tasks = [cluster.loop.process("c1").spawn(write())]
        for node in cluster.hosts:
            client, process = cluster.client(f"backup of {node}")
            tasks.append(process.spawn(back_up(client, node)))
        with faults(cluster):
            cluster.run_for(2 * SECOND)
        is_on = False
        wait_until(cluster, "all requests have ended", lambda: all(task.done() for task in tasks))
        for task in tasks:
            task.result()
        assert backups
        for node, acknowledged, backup in backups:
            keys = group_in(backup, DEFAULT_GROUP)
            if keys.revision < acknowledged:
                raise Violation(f"backup lacks a write: {node} gave revision {keys.revision} after {acknowledged} was acknowledged")
            if _items(keys) != dict(written for revision, written in writes.items() if revision <= keys.revision):
                raise Violation(f"inconsistent backup: {node} gave other values than those of revision {keys.revision}")
        check_agreement(cluster)


def damaged_backups_are_refused(seed: int) -> None:
    """Both `verify` and `restore` refuse damaged backups. Then `verify` reads the intact one with a state machine that loses the leases."""
    with old_cluster(seed) as world, TemporaryDirectory() as folder, MonkeyPatch.context() as patch:
        backup = world.backup()
        verify(BytesIO(backup).read, "backup")
        for damage, damaged in _damaged(backup, world.rng):
            with suppress(DamagedBackup, NewerFormat):
                verify(BytesIO(damaged).read, "backup")
                raise Violation(f"{damage} backup accepted: by verify")
            with suppress(DamagedBackup, NewerFormat):
                restore_into(Path(folder), world.hosts[0], damaged)
                raise Violation(f"{damage} backup accepted: by restore")
        patch.setattr(Leases, "add", lambda *_: None)
        with suppress(DamagedBackup):
            verify(BytesIO(backup).read, "backup")
            raise Violation("wrong state verified: it has no leases")


def users_are_saved_on_request(seed: int) -> None:
    """Users are saved on request, both by a running node and from its disk."""
    with redirect_stderr(StringIO()), SimulatedCluster(seed, settings(timeout_ms=TIMEOUT_S * 1000)) as cluster:
        world = World(cluster)
        for host in world.hosts:
            host.config = host.config.model_copy(update={"access": AccessConfig(mode="observe", administrators=("ada",))})
        cluster.start()
        world.write()
        wait_until(cluster, "all nodes have users", lambda: len(list(cluster.replicas(ACCESS_GROUP))) == len(world.hosts))
        do(cluster, AccessAdministration(world.client, ["ada"], TIMEOUT_S).change(Change.ADD_USER, USER, []))
        host = world.rng.choice(world.hosts)
        backups = {("a node", asked): do(cluster, taken(world.client, host.name, with_users=asked)) for asked in (False, True)}
        host.crash(power_loss=False)
        backups |= {("a disk", asked): _taken_from_disk(host, with_users=asked) for asked in (False, True)}
        for (source, asked), backup in backups.items():
            if asked != (USER.encode() in backup):
                raise Violation(f"users {'missing in' if asked else 'in'} the backup of {source}: {host.name}")


def merging_takes_the_furthest(seed: int) -> None:
    """Two of five nodes survive, and each has missed the last writes of another group: one as a follower, the other as a deposed leader
    with a longer log. The power fails during one more write. The merged backup has all that were acknowledged."""
    with old_cluster(seed, nodes=5, groups=1) as world, MonkeyPatch.context() as patch:
        cluster, rng, send = world.cluster, world.rng, PeerNetwork.send
        wait_until(cluster, "the cluster is idle", lambda: is_quiet(cluster))
        led, followed = rng.sample((DEFAULT_GROUP, "g1"), 2)
        leader = cluster.leader(led)
        follower = rng.choice([name for name in cluster.hosts if name not in (leader, cluster.leader(followed))])
        cut_off = {led: leader, followed: follower}

        def send_unless_cut_off(network, group, to, message):
            if cut_off.get(group) not in (network.identity.node, to):
                send(network, group, to, message)

        async def write_in_vain():
            command = plain(commands.encode(commands.put("never committed", "")))
            asked = [world.client.ask(leader, "propose", led, command, timeout=1) for _ in range(rng.randint(10, 20))]
            await asyncio.gather(*asked, return_exceptions=True)

        patch.setattr(PeerNetwork, "send", send_unless_cut_off)
        do(cluster, write_in_vain())
        written = {group: {key: rng.randbytes(4) for key in KEYS} for group in cut_off}
        for group, items in written.items():
            for key, value in items.items():
                do(cluster, world.client.group(group).put(key, value))
        cluster.run_for(SECOND // 10)  # for the followers that were not needed for a majority
        for host in world.hosts:
            host.disk.crash_within(rng.randrange(2))
        for group in cut_off:
            cluster.loop.process("c1").spawn(world.client.group(group).put("torn", rng.randbytes(10_000)))
        cluster.run_for(SECOND // 10)
        for host in world.hosts:
            host.crash(power_loss=True)
            host.disk.restart()  # decides what is left of the last write
        backups = {name: _taken_from_disk(cluster.hosts[name]) for name in (leader, follower)}
        for order in permutations(backups):
            merged = BytesIO()
            merge({name: BytesIO(backups[name]) for name in order}, merged.write)
            for group, items in written.items():
                if items != _items(group_in(merged.getvalue(), group)):
                    raise Violation(f"merged backup lacks a write: of group {group}")
        patch.undo()
        cluster.heal()


def two_clusters_are_not_merged(seed: int) -> None:
    """Backups of two clusters are not merged, even if one cluster was restored from the other."""
    with old_cluster(seed) as world:
        old = world.backup()
        world.restore_all(old)
        with suppress(UnrelatedBackups):
            merge({"old": BytesIO(old), "new": BytesIO(world.backup())}, BytesIO().write)
            raise Violation("two clusters merged")


def _damaged(backup: bytes, rng: Random) -> Iterator[tuple[str, bytes]]:
    """Damaged copies: truncated before and within each frame, with a flipped bit in each frame, without a group, and in the next format."""
    at, groups = START.size, []
    while at < len(backup):
        length, kind, _ = FRAME.unpack_from(backup, at)
        end = at + FRAME.size + length
        within = rng.randrange(at + FRAME.size if length else at, end)
        yield "truncated", backup[:at]
        yield "truncated", backup[:within]
        yield "changed", backup[:within] + bytes([backup[within] ^ 1]) + backup[within + 1 :]
        if kind == GROUP:
            groups.append(at)
        at = end
    left_out = rng.randrange(len(groups) - 1)
    yield "incomplete", backup[: groups[left_out]] + backup[groups[left_out + 1] :]
    yield "newer", START.pack(MAGIC, NEXT_FORMAT, crc32(MAGIC, NEXT_FORMAT)) + backup[START.size :]


def _taken_from_disk(host: Host, *, with_users: bool = False) -> bytes:
    file = BytesIO()
    with copied_disk(host) as folder:
        before = contents(folder)
        take_from_disk(folder, file.write, host.config, taken_unix_ms=0, with_users=with_users)
        if before != contents(folder):
            raise Violation(f"disk changed by its backup: that of {host.name}")
    return file.getvalue()


def group_in(backup: bytes, name: str) -> KeyValueMachine:
    reader = BackupReader(BytesIO(backup).read, "backup")
    for group in reader.groups():
        rebuild(reader, group, machine := GroupMachine(make_machine(group.machine)))
        if group.group == name:
            return machine.inner
    raise Violation(f"backup lacks a group: {name}")


def _items(keys: KeyValueMachine) -> dict[str, bytes]:
    found = {key: decoding.decode_get(keys.query(commands.encode(commands.get(key)))).item for key in KEYS}
    return {key: item.value for key, item in found.items() if item}
