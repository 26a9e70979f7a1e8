"""Kubernetes keeps its state in our cluster, which has TLS and is configured as the guide says."""

import json
import tomllib
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from quorate.cluster.local import LocalCluster
from tests.support.documentation.pages import blocks, page
from tests.support.etcd.servers import Etcdctl, running_etcd
from tests.support.etcd.third_party import cluster_with_user, tls_files
from tests.support.kubernetes import ControlPlane, unstarted_control_plane
from tests.support.terminal import Terminal, succeeded
from tests.support.waiting import until, wait_until

__all__ = ["unstarted_control_plane"]
pytestmark = [pytest.mark.failover, pytest.mark.timeout(600)]

CORE = "/api/v1/namespaces/default"
MAPS = f"{CORE}/configmaps"
MAP_COUNT, MAP_BYTES = 30, 100_000
"""Together they exceed both the 1 MiB at which the native API cuts a range, and the 2 MiB of a request."""


@pytest.fixture
def cluster(tmp_path: Path, engine: str) -> Iterator[LocalCluster]:
    [settings] = [tomllib.loads(block.body) for block in blocks(page("docs/guides/etcd.md"), "toml") if "kubernetes" in block.body]
    del settings["services"]["etcd"]["listen"]  # Each node gets a free port of the loopback interface instead.
    with cluster_with_user(tmp_path / "quorate", "kubernetes", engine=engine, settings=settings) as cluster:
        wait_until(lambda: 0 == etcdctl(cluster).run("endpoint", "health").returncode, "the group serves")
        yield cluster


@pytest.fixture
def plane(cluster: LocalCluster, unstarted_control_plane: ControlPlane) -> ControlPlane:
    return unstarted_control_plane


def etcdctl(cluster: LocalCluster) -> Etcdctl:
    flags = (f"--{name}={path}" for name, path in zip(("cacert", "cert", "key"), tls_files(cluster, "kubernetes")))
    return Etcdctl(cluster.etcd_endpoints, *flags)


async def start(plane: ControlPlane, cluster: LocalCluster, options: dict[str, object]) -> None:
    files = dict(zip(("etcd-cafile", "etcd-certfile", "etcd-keyfile"), tls_files(cluster, "kubernetes")))
    await plane.start_api_server({"etcd-servers": ",".join(f"https://{address}" for address in cluster.etcd_endpoints)} | files | options)
    await until(lambda: plane.api.get(CORE).is_success, "the default namespace exists", blocking=True)


def create(plane: ControlPlane, path: str, name: str, **fields: object) -> dict:
    response = plane.api.post(path, json={"metadata": {"name": name}} | fields)
    assert response.is_success, response.text
    return response.json()


def names(listing: dict) -> list[str]:
    return [item["metadata"]["name"] for item in listing["items"]]


def changes(watch: httpx.Response) -> Iterator[tuple[str, str]]:
    for event in map(json.loads, watch.iter_lines()):
        yield event["type"], event["object"]["metadata"].get("name") or event["object"]["reason"]


def kill_the_leader(cluster: LocalCluster) -> None:
    statuses = etcdctl(cluster).json("endpoint", "status")
    [address] = [one["Endpoint"] for one in statuses if one["Status"]["leader"] == one["Status"]["header"]["member_id"]]
    cluster.kill(*(name for name in cluster.names if cluster.etcd_address(name) == address))


async def test_the_api_server_without_its_cache_pages_watches_expires_and_compacts(plane: ControlPlane, cluster: LocalCluster) -> None:
    await start(plane, cluster, {"watch-cache": "false", "event-ttl": "2s", "lease-reuse-duration-seconds": 1})
    created = [create(plane, MAPS, f"map-{number:02}", data={"text": "x" * MAP_BYTES}) for number in range(MAP_COUNT)]
    expected = names({"items": created})
    assert expected == names(plane.get(MAPS))

    first = plane.get(f"{MAPS}?limit=10")
    since = f"resourceVersion={first['metadata']['resourceVersion']}"
    create(plane, MAPS, "map-late")
    assert 409 == plane.api.post(MAPS, json={"metadata": {"name": "map-late"}}).status_code
    assert [200, 409] == [plane.api.put(f"{MAPS}/map-20", json=created[20] | {"data": {"text": text}}).status_code for text in "ab"]
    assert plane.api.delete(f"{MAPS}/map-21").is_success
    rest = plane.get(f"{MAPS}?continue={first['metadata']['continue']}")
    assert (expected, MAP_COUNT - 10) == (names(first) + names(rest), first["metadata"]["remainingItemCount"])
    with plane.api.stream("GET", f"{MAPS}?watch=1&{since}") as watch:
        seen = changes(watch)
        assert [("ADDED", "map-late"), ("MODIFIED", "map-20"), ("DELETED", "map-21")] == [next(seen) for _ in range(3)]

    largest = create(plane, f"{CORE}/secrets", "largest", stringData={"text": "x" * (1 << 20)})
    assert largest["data"] == plane.get(f"{CORE}/secrets/largest")["data"]

    create(plane, f"{CORE}/events", "brief", involvedObject={"namespace": "default"})
    await until(lambda: 404 == plane.api.get(f"{CORE}/events/brief").status_code, "the event expires with its lease", blocking=True)

    etcdctl(cluster)("compaction", largest["metadata"]["resourceVersion"])
    await until(lambda: 410 == plane.api.get(f"{MAPS}?limit=1&{since}").status_code, "the old revision is gone", blocking=True)
    with plane.api.stream("GET", f"{MAPS}?watch=1&{since}") as watch:
        assert ("ERROR", "Expired") == next(changes(watch))


async def test_the_control_plane_schedules_pods_before_and_after_a_failover(plane: ControlPlane, cluster: LocalCluster) -> None:
    await start(plane, cluster, {"etcd-compaction-interval": "3s"})
    plane.start_controllers()
    plane.add_machine("machine")
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "none"}]}}
    spec = {"replicas": 2, "podManagementPolicy": "Parallel", "selector": {"matchLabels": labels}, "template": template}

    def is_scheduled(count: int) -> bool:
        response = plane.api.get(f"{CORE}/pods?fieldSelector=spec.nodeName%3Dmachine")
        return response.is_success and count == len(response.json()["items"])

    create(plane, "/apis/apps/v1/namespaces/default/statefulsets", "web", spec=spec)
    await until(lambda: is_scheduled(2), "two pods are scheduled", blocking=True, patience_s=120)

    # The cache of config maps learns of the secret's revision only through a progress request. Without an answer, the list falls back.
    create(plane, f"{CORE}/secrets", "unrelated")
    plane.get(f"{MAPS}?labelSelector=a%3Db")
    reads = [line for line in plane.api.get("/metrics").text.splitlines() if line.startswith("apiserver_watch_cache_consistent_read_total")]
    assert any('resource="configmaps"' in line and 'fallback="false"' in line and 'success="true"' in line for line in reads), reads

    with plane.api.stream("GET", f"{CORE}/pods?watch=1&fieldSelector=metadata.name%3Dweb-2") as watch:
        kill_the_leader(cluster)
        scale = "kubectl scale statefulset web --replicas=3"
        await until(lambda: "scaled" in plane.tour.run(scale), "a write succeeds again", blocking=True)
        assert ("ADDED", "web-2") == next(changes(watch))
    await until(lambda: is_scheduled(3), "the third pod is scheduled", blocking=True, patience_s=120)
    await until(lambda: "compacted" in etcdctl(cluster).run("get", "a", "--rev=2").stderr, "the API server has compacted", blocking=True)


async def test_the_api_server_moves_from_etcd_with_its_objects(tmp_path: Path, plane: ControlPlane, cluster: LocalCluster) -> None:
    with running_etcd(tmp_path / "etcd") as address:
        await plane.start_api_server({"etcd-servers": f"http://{address}"})
        await until(lambda: plane.api.get(CORE).is_success, "the default namespace exists", blocking=True)
        before = create(plane, f"{CORE}/secrets", "largest", stringData={"text": "x" * (1 << 20)})
        create(plane, f"{CORE}/events", "leased", involvedObject={"namespace": "default"})
        plane.stop_api_server()
        succeeded(Terminal(cluster.directory.path)("--group", "kubernetes", "import", "--from-etcd", address, "--prefix", "/registry/"))

    await start(plane, cluster, {})

    after = plane.get(f"{CORE}/secrets/largest")
    assert (before["metadata"]["uid"], before["data"]) == (after["metadata"]["uid"], after["data"])
    assert "leased" in names(plane.get(f"{CORE}/events"))
    assert [409, 200] == [plane.api.put(f"{CORE}/secrets/largest", json=seen | {"data": {}}).status_code for seen in (before, after)]
