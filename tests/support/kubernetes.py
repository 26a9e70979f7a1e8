"""A private control plane of Kubernetes on 127.0.0.1: etcd or a substitute, API server, controller manager and scheduler.

There is no kubelet, so no container runs: machines, volumes and the status of pods are records that a test writes."""

import json
import os
import secrets
import shutil
import ssl
import subprocess
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest

from quorate.cluster.local.ports import free_ports
from tests.support.documentation.tours import Tour
from tests.support.programs import serving
from tests.support.waiting import until

PREFIX = "~/.cache/quorate/kubernetes"
"""Where .ci/full installs the programs. It is not on PATH, where the benchmarks look for their etcd."""
INSTALL = f"micromamba create -y -p {PREFIX} -c conda-forge etcd 'kubernetes-server<1.35' 'kubernetes-client<1.35'"
PROGRAMS = {
    name: shutil.which(name, path=Path(PREFIX, "bin").expanduser()) or shutil.which(name)
    for name in ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
}
CONTROLLERS = "disruption,endpointslice,persistentvolume-binder,replicaset,serviceaccount,statefulset"
"""Omits the controllers that would mark machines with no kubelet as unreachable."""
START_S = 120
"""Far above the few seconds that the API server takes on an idle machine."""


class ControlPlane:
    """`api` is a client with all rights, and so is `kubectl` in the commands of `tour`."""

    def __init__(self, folder: Path, running: ExitStack) -> None:
        self._running = running
        self._servers: list[subprocess.Popen[bytes]] = []
        self._folder = folder / "control-plane"
        self._port, self._etcd_port, self._etcd_peer_port = free_ports(3, folder)
        self._kubeconfig = self._folder / "kubeconfig"
        self.tour = Tour(folder)
        self.tour.run("quorate certificates create control-plane --node api=127.0.0.1", codes=[0])

        url, authority, token = f"https://127.0.0.1:{self._port}", str(self._folder / "authority.pem"), secrets.token_hex()
        (self._folder / "tokens.csv").write_text(f"{token},test,test,system:masters\n")
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": {"server": url, "certificate-authority": authority}}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self._kubeconfig.write_text(json.dumps(kubeconfig))
        (self._folder / "kubectl").symlink_to(PROGRAMS["kubectl"])
        # No variable and no file of the user may lead kubectl to another cluster.
        path = f"{self._folder}{os.pathsep}{self.tour.environment['PATH']}"
        self.tour.environment = {"PATH": path, "HOME": str(folder), "KUBECONFIG": str(self._kubeconfig)}
        trusted, headers = ssl.create_default_context(cafile=authority), {"Authorization": f"Bearer {token}"}
        self.api = running.enter_context(httpx.Client(base_url=url, verify=trusted, headers=headers, timeout=60, trust_env=False))

    async def start(self) -> None:
        self._servers.append(self._start_etcd())
        await self.start_api_server({"etcd-servers": f"http://127.0.0.1:{self._etcd_port}"})
        self.start_controllers()

    async def start_api_server(self, options: Mapping[str, object]) -> None:
        """`options` are added to the command line, and must include etcd-servers."""
        self._servers.append(self._start("kube-apiserver", self._api_server_options() | dict(options)))

        def is_ready() -> bool:
            assert [] == [server.args for server in self._servers if server.poll() is not None]
            try:
                return self.api.get("/readyz").is_success
            except httpx.TransportError:
                return False

        await until(is_ready, "the API server is ready", patience_s=START_S, blocking=True)

    def stop_api_server(self) -> None:
        server = self._servers.pop()
        server.kill()
        server.wait()

    def start_controllers(self) -> None:
        without_port = {"kubeconfig": self._kubeconfig, "leader-elect": "false", "bind-address": "127.0.0.1", "secure-port": 0}
        controllers = {"controllers": CONTROLLERS, "flex-volume-plugin-dir": "plugins", "pvclaimbinder-sync-period": "1s"}
        self._start("kube-controller-manager", without_port | controllers)
        self._start("kube-scheduler", without_port)

    def get(self, path: str) -> dict:
        return _body(self.api.get(path))

    def add_machine(self, name: str) -> None:
        """Adds a machine with room for many pods, so that only their own rules keep them apart."""
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux"}}
        status = {"capacity": {"cpu": "64", "memory": "256Gi", "pods": "100"}}
        _body(self.api.post("/api/v1/nodes", json={"metadata": metadata, "status": status}))

    def add_volume(self, name: str) -> None:
        spec = {"capacity": {"storage": "1Ti"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": str(self._folder / name)}}
        _body(self.api.post("/api/v1/persistentvolumes", json={"metadata": {"name": name}, "spec": spec}))

    def set_status(self, path: str, status: Mapping[str, object]) -> None:
        headers = {"Content-Type": "application/strategic-merge-patch+json"}
        _body(self.api.patch(f"{path}/status", json={"status": status}, headers=headers))

    def _start_etcd(self) -> subprocess.Popen[bytes]:
        clients, peers = f"http://127.0.0.1:{self._etcd_port}", f"http://127.0.0.1:{self._etcd_peer_port}"
        options = {
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "initial-cluster": f"default={peers}",
            "unsafe-no-fsync": "true",  # other tests keep the disk busy
        }
        return self._start("etcd", options)

    def _api_server_options(self) -> dict[str, object]:
        return {
            "bind-address": "127.0.0.1",
            "secure-port": self._port,
            "advertise-address": "127.0.0.1",
            "endpoint-reconciler-type": "none",  # it refuses to publish a loopback address
            "tls-cert-file": "api.pem",
            "tls-private-key-file": "api.key",
            "token-auth-file": "tokens.csv",
            "anonymous-auth": "false",
            "service-account-issuer": f"https://127.0.0.1:{self._port}",
            "service-account-key-file": "api.pem",
            "service-account-signing-key-file": "api.key",
            "disable-admission-plugins": "TaintNodesByCondition",  # a new machine would take no pods until its kubelet reports
        }

    def _start(self, name: str, options: Mapping[str, object]) -> subprocess.Popen[bytes]:
        return self._running.enter_context(serving(PROGRAMS[name], options, self._folder))


@pytest.fixture
def unstarted_control_plane(tmp_path: Path) -> Iterator[ControlPlane]:
    with _prepared(tmp_path) as plane:
        yield plane


@pytest.fixture
async def control_plane(tmp_path: Path) -> AsyncIterator[ControlPlane]:
    with _prepared(tmp_path) as plane:
        await plane.start()
        yield plane


@contextmanager
def _prepared(folder: Path) -> Iterator[ControlPlane]:
    if missing := [name for name, path in PROGRAMS.items() if path is None]:
        pytest.skip(f"{', '.join(missing)} not installed: {INSTALL}")
    with ExitStack() as running:
        yield ControlPlane(folder, running)


def _body(answer: httpx.Response) -> dict:
    assert answer.is_success, answer.text
    return answer.json()
