"""The kubectl commands of docs/operations/deployment.md against a real control plane, and what its controllers make of the manifest."""

import asyncio
import base64
import tomllib

import httpx
import pytest

from tests.support.documentation.pages import blocks, page
from tests.support.kubernetes import ControlPlane, control_plane  # noqa: F401
from tests.support.paths import ROOT
from tests.support.waiting import until

INSTALL, RESTART, RENEW = [block.body for block in blocks(page("docs/operations/deployment.md")) if "kubectl" in block.body]
PODS = ["quorate-0", "quorate-1", "quorate-2"]
NAMESPACE = "/api/v1/namespaces/quorate"
BUDGET = "/apis/policy/v1/namespaces/quorate/poddisruptionbudgets/quorate"
STATEFUL_SET = "/apis/apps/v1/namespaces/quorate/statefulsets/quorate"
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
    await until(lambda: PODS == sorted(listed(control_plane, "pods")), "all pods are made", blocking=True)
    return control_plane


def type_commands(plane: ControlPlane, commands: str) -> None:
    """Runs commands without `set -e`, as in an operator's shell. kubectl asks for strict field validation by default."""
    output = plane.tour.run(commands, codes=[0])
    assert "Warning" not in output, output


def listed(plane: ControlPlane, kind: str) -> dict[str, dict]:
    return {each["metadata"]["name"]: each for each in plane.get(f"{NAMESPACE}/{kind}")["items"]}


def machines(plane: ControlPlane) -> list[str]:
    return sorted(pod["spec"]["nodeName"] for pod in listed(plane, "pods").values() if "nodeName" in pod["spec"])


def report_running(plane: ControlPlane, *, ready: bool) -> None:
    """Reports the pods as running, as the kubelets would. Kubernetes publishes no loopback addresses; these are for documentation (RFC
    5737), and nothing dials them."""
    for number, name in enumerate(PODS, 1):
        status = {"phase": "Running", "podIP": f"192.0.2.{number}", "conditions": [{"type": "Ready", "status": str(ready)}]}
        plane.set_status(f"{NAMESPACE}/pods/{name}", status)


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
    [found] = [each[kind] for each in listed(plane, "pods")[pod]["spec"]["volumes"] if kind in each]
    return found


def evict(plane: ControlPlane, pod: str) -> httpx.Response:
    """Evicts a pod as `kubectl drain` does."""
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
    return plane.api.post(f"{NAMESPACE}/pods/{pod}/eviction", json=eviction)


async def test_restricted_pods_get_volumes_names_and_certificates_before_any_is_ready(plane: ControlPlane) -> None:
    assert "restricted" == plane.get(NAMESPACE)["metadata"]["labels"]["pod-security.kubernetes.io/enforce"]
    assert [f"data-{pod}" for pod in PODS] == sorted(listed(plane, "persistentvolumeclaims"))

    plane.add_machine("c")
    await until(lambda: len(machines(plane)) == len(PODS), "all pods are scheduled", blocking=True)
    report_running(plane, ready=False)
    config = listed(plane, "configmaps")[volume(plane, PODS[0], "configMap")["name"]]["data"]["node.toml"]
    addresses = {member[port] for member in tomllib.loads(config)["members"].values() for port in ("peer", "client")}
    await until(lambda: addresses <= published(plane), "the addresses of all members are published", blocking=True)

    def in_secret() -> dict[str, bytes]:
        secret = listed(plane, "secrets")[volume(plane, PODS[0], "secret")["secretName"]]
        return {name: base64.b64decode(content) for name, content in secret["data"].items()}

    def made_in(folder: str) -> dict[str, bytes]:
        paths = [plane.tour.folder / "certificates/authority.pem", *plane.tour.folder.glob(f"{folder}/quorate-*")]
        return {path.name: path.read_bytes() for path in paths}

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


async def test_an_update_stops_no_pod_while_another_is_down_and_the_documented_loop_applies_it(plane: ControlPlane) -> None:
    def stopping() -> list[str]:
        return [name for name, pod in listed(plane, "pods").items() if "deletionTimestamp" in pod["metadata"]]

    plane.add_machine("c")
    await until(lambda: len(machines(plane)) == len(PODS), "all pods are scheduled", blocking=True)
    report_running(plane, ready=True)
    await until(lambda: plane.get(BUDGET)["status"]["currentHealthy"] == 3, "the budget counts all pods", blocking=True)
    plane.set_status(f"{NAMESPACE}/pods/{PODS[0]}", {"conditions": [{"type": "Ready", "status": "False"}]})
    await until(lambda: plane.get(BUDGET)["status"]["currentHealthy"] == 2, "the budget misses a pod", blocking=True)
    type_commands(plane, "kubectl -n quorate rollout restart statefulset quorate")
    await until(lambda: plane.get(STATEFUL_SET)["status"]["observedGeneration"] == 2, "the controller has acted", blocking=True)

    assert [] == stopping()
    assert httpx.codes.TOO_MANY_REQUESTS == evict(plane, PODS[2]).status_code

    restarting = asyncio.create_task(asyncio.to_thread(type_commands, plane, RESTART))
    for name in reversed(PODS):
        report_running(plane, ready=True)
        await until(stopping, "a pod is evicted", blocking=True)
        await until(lambda: not plane.get(BUDGET)["status"].get("disruptedPods"), "the budget has seen the eviction", blocking=True)
        assert [name] == stopping()
        plane.api.delete(f"{NAMESPACE}/pods/{name}?gracePeriodSeconds=0").raise_for_status()
        await until(lambda: len(machines(plane)) == len(PODS), "the pod is replaced", blocking=True)
    await restarting
    await until(lambda: plane.get(STATEFUL_SET)["status"].get("updatedReplicas") == len(PODS), "all pods are updated", blocking=True)
