"""A three-member etcd cluster with default settings, under which etcd syncs its log before it responds."""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path

from benchmarks.cluster import MEMBERS, Cluster, call, samples
from benchmarks.processes import Children
from quorate.cluster.local.ports import free_ports

SYNC_COUNTERS = ("etcd_disk_wal_fsync_duration_seconds_count", "etcd_disk_backend_commit_duration_seconds_count")


class Etcd(Cluster):
    name = "etcd"
    scheme = "http"

    def __init__(self, children: Children, data: Path, flags: Sequence[str] = ()) -> None:
        super().__init__(children, data)
        self._flags = flags
        ports = free_ports(2 * MEMBERS, data)
        self._clients = [f"127.0.0.1:{port}" for port in ports[:MEMBERS]]
        self._peers = [f"{self.scheme}://127.0.0.1:{port}" for port in ports[MEMBERS:]]

    @property
    def endpoints(self) -> list[str]:
        return self._clients

    def start_member(self, number: int, *, restart: bool) -> subprocess.Popen[bytes]:
        client, peer = f"{self.scheme}://{self._clients[number]}", self._peers[number]
        members = ",".join(f"m{n}={url}" for n, url in enumerate(self._peers))
        command = ["etcd", "--name", f"m{number}", "--data-dir", str(self.data / f"m{number}")]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        command += ["--initial-cluster", members, "--initial-cluster-state", "existing" if restart else "new"]
        return self.children.spawn([*command, *self.flags(number)], self.log)

    def flags(self, number: int) -> Sequence[str]:
        """Returns the flags by which a member differs from etcd's defaults."""
        return self._flags

    def _leaders(self) -> list[tuple[str, str]]:
        """Returns a (member ID, leader ID) pair for each member. The leader ID is "0" if the member does not know the leader."""
        known = []
        for endpoint in self._clients:
            try:
                status = json.loads(call(f"http://{endpoint}/v3/maintenance/status", {}))
                known.append((status["header"]["member_id"], status.get("leader", "0")))
            except OSError:
                known.append(("", "0"))
        return known

    def leader(self) -> int | None:
        return next((n for n, (own, leader) in enumerate(self._leaders()) if own and own == leader), None)

    def all_up(self) -> bool:
        known = self._leaders()
        return all(own for own, _ in known) and len({leader for _, leader in known}) == 1

    def term(self) -> int:
        return max(int(json.loads(call(f"http://{endpoint}/v3/maintenance/status", {}))["raftTerm"]) for endpoint in self._clients)

    def metrics(self, number: int) -> str:
        return call(f"http://{self._clients[number]}/metrics")

    def fsync_counts(self) -> list[float]:
        return [samples(self.metrics(number), SYNC_COUNTERS) for number in range(MEMBERS)]
