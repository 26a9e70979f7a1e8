"""Compares the etcd port with etcd under the load of a Kubernetes control plane.

All connections use mutual TLS, and Go's client is a user who may only read and write one prefix. load/etcd/production.go has the requests.
`--baseline` also measures the etcd port of another checkout.
"""

import json
import os
import shutil
import subprocess
import time
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import peers
from benchmarks.cluster import FILL_TIMEOUT_S, MEMBERS, READY_TIMEOUT_S, Cluster, System, cell
from benchmarks.peers.etcd import Etcd
from benchmarks.processes import BenchError, Children, LoadGenerator, cores_used
from benchmarks.quorate_cluster import BASELINE, ETCD_API, QuorateAsEtcd
from benchmarks.rounds import progress, turns
from benchmarks.run import Run
from quorate.cluster.security.tls import authority

ADMINISTRATOR, USER, PREFIX = "root", "apiserver", "/registry/"
LEASE_READS = f"{ETCD_API}-lease"
CELLS = (("cas", 64), ("get", 64), ("mix", 64), ("keep-alive", 64), ("follower-write", 1))
IDLE_FACTOR = 5
"""How much longer than a load the idle clusters are measured, so that their periodic work is included."""
ETCD_QUOTA_BYTES = 8 << 30  # Nothing compacts etcd's history during a run.


class Secured(Cluster):
    """A cluster that requires client certificates, and that is administered with etcdctl."""

    def tls_files(self, name: str) -> list[Path]:
        """Returns the paths of the authority's certificate, and of the certificate and key of a node or user."""
        return [self.data.parent / "certificates" / file for file in ("authority.pem", f"{name}.pem", f"{name}.key")]

    def etcdctl(self, words: str) -> str:
        flags = [f"--{flag}={path}" for flag, path in zip(("cacert", "cert", "key"), self.tls_files(ADMINISTRATOR))]
        command = ["etcdctl", f"--endpoints={','.join(self.endpoints)}", "--command-timeout=15s", *flags, *words.split()]
        done = subprocess.run(command, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True, timeout=READY_TIMEOUT_S)
        if done.returncode != 0:
            raise OSError(f"{self.name}: etcdctl {words} failed: {done.stderr[-500:]}")
        return done.stdout

    def _statuses(self) -> list[Any]:
        return [each["Status"] for each in json.loads(self.etcdctl("endpoint status --write-out=json"))]

    def leader(self) -> int | None:
        return next((n for n, status in enumerate(self._statuses()) if status.get("leader") == status["header"]["member_id"]), None)

    def all_up(self) -> bool:
        return all(status.get("leader") for status in self._statuses())

    def fsync_counts(self) -> list[float]:
        return []

    def start(self) -> None:
        super().start()
        self.add_user(USER)
        self.etcdctl(f"role grant-permission {USER} readwrite {PREFIX} --prefix")

    def add_user(self, name: str) -> None:
        for words in (f"role add {name}", f"user add {name} --no-password", f"user grant-role {name} {name}"):
            self.etcdctl(words)


class SecuredEtcd(Secured, Etcd):
    scheme = "https"

    def flags(self, number: int) -> list[str]:
        options = dict(zip(("trusted-ca-file", "cert-file", "key-file", "client-cert-auth"), (*self.tls_files(f"n{number + 1}"), "true")))
        tls = [f"--{side}{name}={value}" for side in ("", "peer-") for name, value in options.items()]
        return [*tls, f"--quota-backend-bytes={ETCD_QUOTA_BYTES}"]

    def start(self) -> None:
        super().start()
        self.add_user(ADMINISTRATOR)
        self.etcdctl("auth enable")


class SecuredQuorate(Secured, QuorateAsEtcd):
    def __init__(self, children: Children, data: Path, root: Path, etcd_settings: str = "") -> None:
        super().__init__(children, data, root)
        self.name = data.name
        for number in range(MEMBERS):
            files = zip(("authority", "certificate", "key"), self.tls_files(f"n{number + 1}"))
            with self._nodes.config(number).open("a") as config:
                config.write(f'{etcd_settings}\n[access]\nmode = "required"\nadministrators = ["{ADMINISTRATOR}"]\n')
                config.write('[tls]\nmode = "required"\n' + "".join(f"{name} = {json.dumps(str(path))}\n" for name, path in files))


def measure(run: Run) -> None:
    options, data, children, emit = run.options, run.data, run.children, run.emit
    peers.check_server("etcd")
    if shutil.which("etcdctl") is None:
        raise BenchError("this workload needs etcdctl; run apt-get install etcd-client or scripts/bench --install-peers")
    command = peers.etcd_client()
    authority.create(data / "certificates", nodes={f"n{n + 1}": ["127.0.0.1"] for n in range(MEMBERS)}, users=[ADMINISTRATOR, USER])
    systems = []
    for cluster in (
        SecuredEtcd(children, data / "etcd"),
        SecuredQuorate(children, data / ETCD_API, run.root),
        SecuredQuorate(children, data / LEASE_READS, run.root, "leader_lease_reads = true"),
        *([SecuredQuorate(children, data / BASELINE, options.baseline)] if options.baseline else []),
    ):
        progress(f"starting {cluster.name}")
        cluster.start()
        log = data / f"client-{cluster.name}.log"
        child = children.spawn([*command, ",".join(cluster.endpoints), *cluster.tls_files(USER)], log, piped=True)
        systems.append(System(cluster.name, cluster, LoadGenerator(child, cluster.name, log), fails_over=False))
        list(systems[-1].client.request("fill-objects", timeout_s=FILL_TIMEOUT_S))
    rows = []
    for round_, (op, in_flight), system in turns(options.rounds, CELLS, systems):
        rows.append(cell(system, op, in_flight, options.durations) | {"round": round_})
        emit(rows[-1])
    print(table(rows))
    time.sleep(options.durations.measured)  # Snapshots and other deferred work of the last load must not count as idle time.
    used = cores_used([member.pid for system in systems for member in system.cluster.members], IDLE_FACTOR * options.secs)
    for index, system in enumerate(systems):
        name, cores = system.name, sum(used[index * MEMBERS : (index + 1) * MEMBERS])
        emit({"system": name, "op": "idle", "cpu_cores": {"members": round(cores, 4)}})
        print(f"Idle, the members of {name} together use {cores * 1000:.1f} ms of CPU time per second.")
    if any(row["errors"] or not row["ops_per_s"] for row in rows):
        raise BenchError("some requests failed; see the table")


def _ratio(dividend: float, divisor: float) -> float:
    return dividend / divisor if divisor else float("nan")


def table(rows: list[dict[str, Any]]) -> str:
    """Returns a Markdown table of medians. Ratios are taken within each round, and CPU time is that of all members, without the client."""
    lines = ["| Load | System | Per second | / etcd | CPU time (µs) | / etcd | p99 (ms) | Errors |", "|---|---|" + "---:|" * 6]
    rounds: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for row in rows:
        cores = sum(used for role, used in row["cpu_cores"].items() if role != "client")
        rounds.setdefault((row["op"], row["system"]), []).append(row | {"cpu_us": _ratio(cores * 1e6, row["ops_per_s"])})
    for (op, system), own in rounds.items():
        cells = [f"{op}, {own[0]['in_flight']} in flight", system]
        for key in ("ops_per_s", "cpu_us"):
            ratios = [_ratio(row[key], of_etcd[key]) for row, of_etcd in zip(own, rounds[op, "etcd"])]
            cells += [f"{median(row[key] for row in own):,.0f}", f"{median(ratios):.2f}"]
        cells += [f"{median(row['p99_ms'] for row in own):.1f}", str(sum(row["errors"] for row in own))]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"
