"""The kubectl commands of docs/operations/deployment.md against a real control plane, and what its controllers make of the manifest."""

import asyncio
import base64
import tomllib

import httpx
import pytest

from tests.support.documentation.pages import blocks, page
from tests.support.kubernetes import ControlPlane, control_plane  # noqa: F401
from tests.support.older_release import extract_older_release
from tests.support.paths import ROOT
from tests.support.waiting import until

INSTALL, RESTART, RENEW = [block.body for block in blocks(page("docs/operations/deployment.md")) if "kubectl" in block.body]
PODS = ["quorate-0", "quorate-1", "quorate-2"]
NAMESPACE = "/api/v1/namespaces/quorate"
WITH_STATEFUL_SET = "a72fa86d"
"""Release 0.6.0, the last whose manifest has a StatefulSet."""
BUDGET = "/apis/policy/v1/namespaces/quorate/poddisruptionbudgets/quorate"
REPLICA_SETS = "/apis/apps/v1/namespaces/quorate/replicasets"
ENDPOINT_SLICES = "/apis/discovery.k8s.io/v1/namespaces/quorate/endpointslices"


@pytest.fixture
async def plane(control_plane: ControlPlane) -> ControlPlane:  # noqa: F811
    """The control plane after the installation, with two machines. No pod is ready."""
    for name in ("a", "b"):
        control_plane.add_machine(name)
    for name in PODS:
        control_plane.add_volume(name)
    (control_plane.tour.folder / "deploy").symlink_to(ROOT / "deploy")
    type_commands(control_plane, INSTALL)
    await until(lambda: PODS == sorted(pods(control_plane)), "all pods are made", blocking=True)
    return control_plane


def type_commands(plane: ControlPlane, commands: str) -> None:
    """Runs commands without `set -e`, as in an operator's shell. kubectl asks for strict field validation by default."""
    output = plane.tour.run(commands, codes=[0])
    assert "Warning" not in output, output


def listed(plane: ControlPlane, kind: str) -> dict[str, dict]:
    return {each["metadata"]["name"]: each for each in plane.get(f"{NAMESPACE}/{kind}")["items"]}


def pods(plane: ControlPlane) -> dict[str, dict]:
    """The pods by the names of their nodes, without those that are stopping."""
    return {pod["spec"]["hostname"]: pod for pod in listed(plane, "pods").values() if "deletionTimestamp" not in pod["metadata"]}


def path_of(plane: ControlPlane, node: str) -> str:
    return f"{NAMESPACE}/pods/{pods(plane)[node]['metadata']['name']}"


def is_refused_by_all(pod: dict, machine_count: int) -> bool:
    return any(f"0/{machine_count} nodes are available" in each.get("message", "") for each in pod["status"].get("conditions", ()))


def machines(plane: ControlPlane) -> list[str]:
    return sorted(pod["spec"]["nodeName"] for pod in listed(plane, "pods").values() if "nodeName" in pod["spec"])


def report_running(plane: ControlPlane, *, ready: bool) -> None:
    """Reports the pods as running, as the kubelets would. Kubernetes publishes no loopback addresses; these are for documentation (RFC
    5737), and nothing dials them."""
    for number, name in enumerate(PODS, 1):
        status = {"phase": "Running", "podIP": f"192.0.2.{number}", "conditions": [{"type": "Ready", "status": str(ready)}]}
        plane.set_status(path_of(plane, name), status)


def published(plane: ControlPlane) -> set[str]:
    """The names that the cluster's DNS makes of ready endpoints of headless Services, with their ports."""
    return {
        f"{endpoint.get('hostname')}.{each['metadata']['labels']['kubernetes.io/service-name']}.quorate.svc:{port['port']}"
        for each in plane.get(f"{ENDPOINT_SLICES}?labelSelector=service.kubernetes.io/headless")["items"]
        for endpoint in each["endpoints"] or ()
        if endpoint["conditions"]["ready"]
        for port in each["ports"]
    }


def volume(plane: ControlPlane, pod: str, kind: str) -> dict:
    [found] = [each[kind] for each in pods(plane)[pod]["spec"]["volumes"] if kind in each]
    return found


def evict(plane: ControlPlane, pod: str) -> httpx.Response:
    """Evicts a pod as `kubectl drain` does."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pods(plane)[pod]["metadata"]["name"]}}
    return plane.api.post(f"{path_of(plane, pod)}/eviction", json=eviction)


async def test_restricted_pods_get_volumes_names_and_only_their_own_keys_before_any_is_ready(plane: ControlPlane) -> None:
    assert "restricted" == plane.get(NAMESPACE)["metadata"]["labels"]["pod-security.kubernetes.io/enforce"]
    assert [f"data-{pod}" for pod in PODS] == sorted(listed(plane, "persistentvolumeclaims"))

    plane.add_machine("c")
    await until(lambda: len(machines(plane)) == len(PODS), "all pods are scheduled", blocking=True)
    report_running(plane, ready=False)
    config = listed(plane, "configmaps")[volume(plane, PODS[0], "configMap")["name"]]["data"]["node.toml"]
    addresses = {member[port] for member in tomllib.loads(config)["members"].values() for port in ("peer", "client")}
    await until(lambda: addresses <= published(plane), "the addresses of all members are published", blocking=True)

    def in_secret() -> list[dict[str, bytes]]:
        secrets = [listed(plane, "secrets")[volume(plane, pod, "secret")["secretName"]] for pod in PODS]
        return [{name: base64.b64decode(content) for name, content in secret["data"].items()} for secret in secrets]

    def made_in(folder: str) -> list[dict[str, bytes]]:
        authority = plane.tour.folder / "certificates/authority.pem"
        return [{path.name: path.read_bytes() for path in (authority, *plane.tour.folder.glob(f"{folder}/{pod}.*"))} for pod in PODS]

    assert made_in("certificates") == in_secret()
    type_commands(plane, RENEW)
    assert made_in("renewed") == (first := in_secret())
    type_commands(plane, RENEW)
    assert made_in("renewed") == in_secret() != first
    type_commands(plane, INSTALL)
    assert made_in("renewed") == in_secret(), "installing again does not bring back the first certificates"


async def test_pods_never_share_a_machine_and_are_evicted_one_at_a_time(plane: ControlPlane) -> None:
    def is_decided(pod: dict) -> bool:
        return "nodeName" in pod["spec"] or any("anti-affinity" in each.get("message", "") for each in pod["status"].get("conditions", ()))

    # With three machines from the start, the scheduler would spread the pods without any rule.
    await until(lambda: all(map(is_decided, listed(plane, "pods").values())), "the scheduler has placed or refused each pod", blocking=True)
    assert ["a", "b"] == machines(plane)
    plane.add_machine("c")
    await until(lambda: ["a", "b", "c"] == machines(plane), "the third pod is on the third machine", blocking=True)

    report_running(plane, ready=True)
    await until(lambda: plane.get(BUDGET)["status"]["currentHealthy"] == len(PODS), "the budget counts all pods", blocking=True)
    first, second = evict(plane, PODS[0]), evict(plane, PODS[1])

    assert (httpx.codes.CREATED, httpx.codes.TOO_MANY_REQUESTS) == (first.status_code, second.status_code), first.text + second.text
    assert "disruption budget" in second.json()["message"]

    plane.add_machine("spare")
    await until(lambda: PODS[0] in pods(plane) and is_refused_by_all(pods(plane)[PODS[0]], 4), "the successor waits", blocking=True)
    assert ["a", "b", "c"] == machines(plane)


async def test_an_update_stops_no_pod_while_another_is_down_and_the_documented_loop_applies_it(plane: ControlPlane) -> None:
    def stopping() -> list[str]:
        return [name for name, pod in listed(plane, "pods").items() if "deletionTimestamp" in pod["metadata"]]

    plane.add_machine("c")
    await until(lambda: len(machines(plane)) == len(PODS), "all pods are scheduled", blocking=True)
    report_running(plane, ready=True)
    await until(lambda: plane.get(BUDGET)["status"]["currentHealthy"] == 3, "the budget counts all pods", blocking=True)
    plane.set_status(path_of(plane, PODS[0]), {"conditions": [{"type": "Ready", "status": "False"}]})
    await until(lambda: plane.get(BUDGET)["status"]["currentHealthy"] == 2, "the budget misses a pod", blocking=True)
    type_commands(plane, "sed 's/image: .*/image: newer/' deploy/kubernetes.yaml | kubectl apply -f -")
    await until(
        lambda: {2} == {each["status"]["observedGeneration"] for each in plane.get(REPLICA_SETS)["items"]},
        "the controller has acted",
        blocking=True,
    )

    assert [] == stopping()
    assert httpx.codes.TOO_MANY_REQUESTS == evict(plane, PODS[2]).status_code

    restarting = asyncio.create_task(asyncio.to_thread(type_commands, plane, RESTART))
    for name in PODS:
        path = path_of(plane, name)
        report_running(plane, ready=True)
        await until(stopping, "a pod is evicted", blocking=True)
        await until(lambda: not plane.get(BUDGET)["status"].get("disruptedPods"), "the budget has seen the eviction", blocking=True)
        assert [path] == [f"{NAMESPACE}/pods/{each}" for each in stopping()]
        plane.api.delete(f"{path}?gracePeriodSeconds=0").raise_for_status()
        await until(lambda: len(machines(plane)) == len(PODS), "the pod is replaced", blocking=True)
    await restarting
    assert {"newer"} == {pod["spec"]["containers"][0]["image"] for pod in pods(plane).values()}


async def test_the_pods_of_an_earlier_stateful_set_are_replaced_one_at_a_time(control_plane: ControlPlane) -> None:  # noqa: F811
    def owners() -> dict[str, str]:
        placed = [pod for pod in listed(plane, "pods").values() if "nodeName" in pod["spec"]]
        return {pod["spec"]["hostname"]: pod["metadata"]["ownerReferences"][0]["kind"] for pod in placed}

    def claims() -> dict[str, str]:
        return {name: claim["metadata"]["uid"] for name, claim in listed(plane, "persistentvolumeclaims").items()}

    plane, folder = control_plane, control_plane.tour.folder
    for name in PODS:
        plane.add_machine(name)
        plane.add_volume(name)
    plane.add_machine("spare")
    extract_older_release(folder, "deploy", "docs/operations/deployment.md", commit=WITH_STATEFUL_SET)
    type_commands(
        plane, next(each.body for each in blocks((folder / "docs/operations/deployment.md").read_text()) if "kubectl" in each.body)
    )
    expected = dict.fromkeys(PODS, "StatefulSet")
    await until(lambda: expected == owners(), "the old pods are scheduled", blocking=True)
    before = claims()

    (folder / "deploy").rename(folder / "older")
    (folder / "deploy").symlink_to(ROOT / "deploy")
    plane.tour.run(INSTALL, codes=[0])
    await until(lambda: 3 == sum(is_refused_by_all(pod, 4) for pod in listed(plane, "pods").values()), "the new pods wait", blocking=True)
    for number, name in reversed([*enumerate(PODS)]):
        assert expected == owners()
        type_commands(plane, f"kubectl -n quorate scale statefulset quorate --replicas={number}")
        await until(lambda name=name: "deletionTimestamp" in listed(plane, "pods")[name]["metadata"], "the old pod stops", blocking=True)
        plane.api.delete(f"{NAMESPACE}/pods/{name}?gracePeriodSeconds=0").raise_for_status()
        expected[name] = "ReplicaSet"
        await until(lambda: expected == owners(), "its successor is scheduled", blocking=True)
    type_commands(plane, "kubectl -n quorate delete statefulset/quorate secret/quorate-tls")

    assert before == claims()
    assert sorted(before) == [volume(plane, pod, "persistentVolumeClaim")["claimName"] for pod in PODS]
