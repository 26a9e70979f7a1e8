"""The manifest against the schemas of Kubernetes, and its pods as processes on loopback addresses of their own."""

import os
import re
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import httpx

from quorate.cluster.local.ports import free_ports
from tests.support.deploy.manifest import CONTAINER, OBJECTS, PODS
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour
from tests.support.etcd.servers import Etcdctl
from tests.support.waiting import until

DOMAIN = "{name}.{namespace}.svc".format(**OBJECTS["Service", "nodes"]["metadata"])
ADDRESSES = {name: f"127.77.{os.getpid() % 256}.{number}" for number, name in enumerate(PODS, 1)}


def start_pod(name: str, tour: Tour, edits: Mapping[str, str]) -> subprocess.Popen[bytes]:
    root = tour.folder / name
    volumes = {"data": root / "data", "config": root, "tls": root / "tls"}
    here = {mount["mountPath"]: str(volumes[mount["name"]]) for mount in CONTAINER["volumeMounts"]}
    here |= {f"{pod}.{DOMAIN}": address for pod, address in ADDRESSES.items()} | {"0.0.0.0": ADDRESSES[name], "$(QUORATE_NODE)": name}
    here |= edits

    def local(text: str) -> str:
        return re.sub("|".join(map(re.escape, here)), lambda found: here[found[0]], text)

    (root / "data" / "lost+found").mkdir(parents=True)
    volumes["tls"].mkdir()
    for file in ("authority.pem", f"{name}.pem", f"{name}.key"):
        (tour.folder / "certificates" / file).copy_into(volumes["tls"]).chmod(PODS[name]["volumes"][2]["secret"]["defaultMode"])
    for file, text in OBJECTS["ConfigMap", "quorate"]["data"].items():
        (root / file).write_text(local(text))
    variables = {each["name"]: local(each.get("value", name)) for each in CONTAINER["env"]}
    return subprocess.Popen(["quorate", *map(local, CONTAINER["args"])], env=tour.environment | variables)


def passes(pod: str, probe: str) -> bool:
    asked = CONTAINER[probe]["httpGet"]
    [port] = [each["containerPort"] for each in CONTAINER["ports"] if each["name"] == asked["port"]]
    try:
        return httpx.get(f"http://{ADDRESSES[pod]}:{port}{asked['path']}", timeout=30, trust_env=False).is_success
    except httpx.ConnectError:
        return False


@asynccontextmanager
async def ready_pods(tour: Tour, edits: Mapping[str, str]) -> AsyncIterator[list[subprocess.Popen[bytes]]]:
    """Yields the processes of the pods. `edits` maps pieces of the manifest's text to their replacements."""
    [commands] = [block.body for block in blocks(page("docs/operations/deployment.md")) if "kubectl apply" in block.body]
    for pod, address in ADDRESSES.items():  # etcdctl checks the host name in a node's certificate.
        commands = commands.replace(f"{pod}.{DOMAIN}", address)
    tour.run(commands.partition("kubectl")[0], codes=[0])
    with ExitStack() as running:
        pods = [running.enter_context(start_pod(name, tour, edits)) for name in ADDRESSES]
        for pod in pods:
            running.callback(pod.kill)
        await until(lambda: all(passes(name, "readinessProbe") for name in ADDRESSES), "all are ready", blocking=True)
        yield pods


async def test_the_line_for_etcds_api_opens_a_port_that_requires_a_user(tmp_path: Path) -> None:
    [port] = free_ports(1, tmp_path)
    async with ready_pods(Tour(tmp_path), {"# services.etcd.listen": "services.etcd.listen", ":2379": f":{port}"}):
        urls = [f"https://{address}:{port}" for address in ADDRESSES.values()]
        files = tmp_path / "certificates"
        trusting = f"--cacert={files}/authority.pem"

        for url in urls:
            admin = Etcdctl(url, trusting, f"--cert={files}/admin.pem", f"--key={files}/admin.key")
            assert "OK\n" == admin("put", "greeting", "hello")
        assert urls == sorted(url for member in admin.json("member", "list")["members"] for url in member["clientURLs"])
        assert "user name is empty" in Etcdctl(urls, trusting).error("put", "greeting", "hello")


async def test_the_pods_form_a_cluster_and_stay_alive_without_a_quorum(tmp_path: Path) -> None:
    tour = Tour(tmp_path)
    async with ready_pods(tour, {}) as pods:
        quorate = f"quorate --endpoints {ADDRESSES['quorate-0']}:7001 --authority certificates/authority.pem"
        tour.run(f"{quorate} put greeting hello", codes=[5])
        tour.run(f"{quorate} --certificate certificates/admin.pem put greeting hello", codes=[0])

        for pod in pods[1:]:
            pod.kill()
        await until(lambda: not passes("quorate-0", "readinessProbe"), "the last one is not ready", blocking=True)
        assert passes("quorate-0", "livenessProbe") and passes("quorate-0", "startupProbe")
