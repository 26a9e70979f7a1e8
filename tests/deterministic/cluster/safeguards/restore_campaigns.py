"""A simulated cluster is backed up, keeps running, and is restored on new disks under the same names, while nodes crash and are cut off."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import BytesIO
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from pytest import MonkeyPatch

from quorate.cluster.backup.restoring import restore
from quorate.cluster.backup.taking import take
from quorate.cluster.client import Client
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.storage import directory
from quorate.cluster.storage.errors import WrongDirectory
from quorate.errors import Compacted
from quorate.protocols.shared.sessions import Status, in_session
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.disk import SimulatedDisk
from quorate.testkit.node_simulator.host import EPOCH_MS, Host
from tests.deterministic.cluster.node.steps import do, is_quiet
from tests.support.cluster.safeguards.campaign import Violation, check_agreement, durable_files, faults, settings, wait_until

TIMEOUT_S = 30
TTL_MS = 600_000
"""Longer than a campaign."""
SKEW_MS_MAX = 1_000
YEAR_MS = 365 * 24 * 3_600_000


def numbers_are_new(seed: int) -> None:
    """The restored cluster reuses no lease ID or revision of the old one, including those issued after the backup."""
    with old_cluster(seed) as world:
        backup = world.backup()
        old_leases, old_revisions = world.write()
        world.restore_all(backup)
        leases, revisions = world.write()
        if twice := leases & old_leases:
            raise Violation(f"lease id reused: {min(twice)}")
        if min(revisions) <= max(old_revisions):
            raise Violation(f"revision decreased: {min(revisions)} after {max(old_revisions)}")


def numbers_are_new_after_every_restore(seed: int, engine: str = "raft") -> None:
    """One backup is restored twice, then a backup of a restored cluster twice, then the oldest backup again. The clocks of the nodes
    differ by seconds, and at each restore one of them is wrong by a year. Every cluster has a cluster id of its own."""
    with old_cluster(seed, engine=engine) as world:
        skews_ms = [world.rng.randint(-SKEW_MS_MAX, SKEW_MS_MAX) for _ in world.hosts]
        backups, ids = {"oldest": world.backup()}, {world.hosts[0].node.cluster_id}
        old_leases, old_revisions = world.write()
        for name in ("oldest", "oldest", "newer", "newer", "oldest"):
            if name not in backups:
                backups[name] = world.backup()
            world.cluster.run_for(2 * SKEW_MS_MAX * MILLISECOND)
            for host, skew_ms in zip(world.hosts, skews_ms, strict=True):
                host.wall_clock_offset_ms = skew_ms
            world.rng.choice(world.hosts).wall_clock_offset_ms = world.rng.choice((-YEAR_MS, YEAR_MS))
            world.restore_all(backups[name])
            leases, revisions = world.write()
            if min(revisions) <= max(old_revisions):
                raise Violation(f"revision decreased: {min(revisions)} after {max(old_revisions)}")
            if min(leases) <= max(old_leases):
                raise Violation(f"lease id decreased: {min(leases)} after {max(old_leases)}")
            if (id := world.hosts[0].node.cluster_id) in ids:
                raise Violation(f"cluster id reused: {id}")
            check_agreement(world.cluster)
            old_leases, old_revisions, ids = leases, revisions, ids | {id}


def nodes_begin_at_one_index(seed: int) -> None:
    """The nodes of a restored cluster have different clocks, and start at different times."""
    with old_cluster(seed) as world:
        backup = world.backup()
        for host in world.hosts:
            host.crash(power_loss=False)
        for host in world.hosts:
            host.wall_clock_offset_ms = world.rng.randint(0, YEAR_MS)
            world.cluster.run_for(SECOND)
            world.start_on_new_disk(host, backup)
        wait_until(world.cluster, "all host the default group", lambda: all(host.node and host.node.groups for host in world.hosts))
        if len(indexes := {host.node.replica(DEFAULT_GROUP).machine.history.compacted for host in world.hosts}) > 1:
            raise Violation(f"nodes begin at different indexes: {sorted(indexes)}")


def old_nodes_stay_out(seed: int) -> None:
    """A node comes back with its old disk, on which the members have changed since they were first recorded."""
    with old_cluster(seed) as world, MonkeyPatch.context() as patch:
        cluster, backup = world.cluster, world.backup()
        host = world.rng.choice(world.hosts)
        do(cluster, world.client.move_member(host.name, client_address=f"{host.name}:7002"))
        check_agreement(cluster)
        old_disk, old_storage = host.disk, host.node.identity()["storage"]
        world.restore_all(backup)
        welcomed, welcome = [], PeerIdentity.welcome

        def recorded(identity, hello):
            answer = welcome(identity, hello)
            welcomed.append((identity.storage, hello.storage))
            return answer

        patch.setattr(PeerIdentity, "welcome", recorded)
        host.crash(power_loss=False)
        new_disk, host.disk = host.disk, old_disk
        host.start()
        with faults(cluster):
            cluster.run_for(SECOND)
        cluster.run_for(SECOND)
        if any(old_storage in pair for pair in welcomed):
            raise Violation(f"old node admitted: {host.name}")
        wait_until(cluster, "the restored nodes have a leader", lambda: cluster.leader() is not None)
        for number in range(2, 12):  # some of them hear the old node first
            client, process = cluster.client(f"c{number}")
            cluster.run(process.spawn(client.put("newcomer", "")))
        host.crash(power_loss=False)
        host.disk = new_disk
        host.start()


def only_one_backup_forms(seed: int) -> None:
    """One node has the backup. The others have none (even seeds) or an earlier one, until they get it too."""
    with old_cluster(seed) as world:
        cluster, earlier = world.cluster, world.backup()
        world.write()
        backup = world.backup()
        right, *others = world.rng.sample(world.hosts, len(world.hosts))
        world.exchange_disks({right: backup} | dict.fromkeys(others, earlier if seed % 2 else None))
        with faults(cluster):
            cluster.run_for(SECOND)
        if cluster.run_until(lambda: cluster.leader() is not None, 2 * SECOND):
            raise Violation(f"formed with {'another' if seed % 2 else 'no'} backup: {cluster.leader()} leads")
        world.exchange_disks(dict.fromkeys(others, backup))


def old_clients_get_errors(seed: int) -> None:
    """A write in a session of the old cluster is refused, and a watch from one of its revisions ends with Compacted."""
    with old_cluster(seed) as world:
        cluster, backup = world.cluster, world.backup()
        (session,) = next(cluster.replicas()).applier.machine
        revision = world.rng.randint(1, do(cluster, world.client.put("after the backup", "")).revision)
        world.restore_all(backup)
        write = in_session(session.id, session.low_water + 2, session.low_water, commands.encode(commands.put("key", "")))
        if do(cluster, world.client.ask(cluster.hosts[cluster.leader()].address, "propose", DEFAULT_GROUP, write))[0] != Status.EXPIRED:
            raise Violation(f"old session survives: {session.id}")
        do(cluster, world.client.put("after the restore", ""))

        async def watch():
            with suppress(Compacted):
                async for event in world.client.watch(from_revision=revision):
                    raise Violation(f"old watch survives: from {revision} with {event}")

        do(cluster, watch())


def leases_get_their_full_ttl(seed: int) -> None:
    """A restored lease has its full TTL again."""
    with old_cluster(seed) as world:
        cluster = world.cluster
        granted = do(cluster, world.client.propose(commands.encode(commands.lease_grant(TTL_MS)), timeout=TIMEOUT_S))
        lease = decoding.decode_lease_grant(granted).id
        world.restore_all(world.backup())
        cluster.run_for(SECOND)
        if any(replica.machine.leases.get(lease) is None for replica in cluster.replicas()):
            raise Violation(f"lease ended early: {lease}")


def used_directories_stay(seed: int) -> None:
    """The backup is restored into the directory of a stopped node."""
    with old_cluster(seed) as world:
        backup, host = world.backup(), world.rng.choice(world.hosts)
        host.crash(power_loss=False)
        with copied_disk(host) as folder:
            before = contents(folder)
            with suppress(WrongDirectory):
                restore_into(folder, host, backup)
            if before != contents(folder):
                raise Violation(f"directory in use changed: that of {host.name}")
        host.start()


class World:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.hosts = list(cluster.hosts.values())
        self.rng = Random(f"{cluster.seed}/restore")
        self.client, _ = cluster.client("c1")

    def write(self) -> tuple[set[int], set[int]]:
        """Writes under faults, and returns the lease IDs and revisions that were issued."""
        leases, revisions = set(), set()

        async def writing():
            for _ in range(self.rng.randint(10, 20)):
                granted = await self.client.propose(commands.encode(commands.lease_grant(TTL_MS)), timeout=TIMEOUT_S)
                leases.add(decoding.decode_lease_grant(granted).id)
                for _ in range(self.rng.randint(1, 2)):
                    revisions.add((await self.client.put(f"k{self.rng.randrange(9)}", self.rng.randbytes(4))).revision)
                await asyncio.sleep(self.rng.uniform(0, 0.1))

        with faults(self.cluster):
            task = self.cluster.loop.process("c1").spawn(writing())
            self.cluster.run_for(SECOND)
        wait_until(self.cluster, "all is written", task.done)
        task.result()
        return leases, revisions

    def backup(self) -> bytes:
        wait_until(self.cluster, "the cluster is idle", lambda: is_quiet(self.cluster))
        return do(self.cluster, taken(self.client, unix_ms=EPOCH_MS + self.cluster.loop.now_ns // MILLISECOND))

    def restore_all(self, backup: bytes) -> None:
        self.exchange_disks(dict.fromkeys(self.hosts, backup))
        with faults(self.cluster):
            self.cluster.run_for(SECOND // 2)
        wait_until(self.cluster, "the restored cluster is idle", lambda: is_quiet(self.cluster))
        self.client, _ = self.cluster.client("c1")

    def exchange_disks(self, backups: dict[Host, bytes | None]) -> None:
        """Restart these machines with new disks."""
        for host, backup in backups.items():
            host.crash(power_loss=False)
            self.start_on_new_disk(host, backup)

    def start_on_new_disk(self, host: Host, backup: bytes | None) -> None:
        host.disk = SimulatedDisk(host.rng, host.disk._on_crash)
        if backup:
            _restore_on(host, backup)
        host.start()


@contextmanager
def old_cluster(seed: int, **more: object) -> Iterator[World]:
    """A cluster with some data, whose nodes must agree in the end. `more` is passed to RunSettings."""
    with SimulatedCluster(seed, settings(timeout_ms=TIMEOUT_S * 1000, **more)) as cluster, MonkeyPatch.context() as patch:
        world = World(cluster)
        patch.setattr(directory, "SystemRandom", lambda: world.rng)
        cluster.start()
        world.write()
        yield world
        check_agreement(cluster)


async def taken(client: Client, node: str | None = None, *, with_users: bool = False, unix_ms: int = 0) -> bytes:
    file = BytesIO()

    async def write(data):
        file.write(data)

    await take(client, write, node=node, taken_unix_ms=unix_ms, with_users=with_users, timeout=TIMEOUT_S)
    return file.getvalue()


@contextmanager
def copied_disk(host: Host) -> Iterator[Path]:
    """Copies a node's data directory to real files."""
    with TemporaryDirectory() as folder:
        for name, data in durable_files(host).items():
            path = folder / Path(name).relative_to(host.config.data)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
        yield Path(folder)


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file() and path.name != "lock"}


def restore_into(folder: Path, host: Host, backup: bytes) -> None:
    restore(BytesIO(backup).read, "backup", host.config.model_copy(update={"data": folder}))


def _restore_on(host: Host, backup: bytes) -> None:
    """`restore` writes real files, which are then copied."""
    with TemporaryDirectory() as folder:
        restore_into(Path(folder), host, backup)
        for name in ("identity.json", "restored.backup"):
            durable_files(host)[str(host.config.data / name)] = bytearray(Path(folder, name).read_bytes())
