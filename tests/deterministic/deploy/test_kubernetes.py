"""The Kubernetes manifest matches the schema, separates the nodes' keys, and stops only one pod at a time."""

import kubernetes_validate
import pytest

from tests.support.deploy.manifest import CONTAINER, OBJECTS, PODS, SETS


@pytest.mark.parametrize("key", OBJECTS, ids="/".join)
def test_every_manifest_field_is_in_the_kubernetes_schema(key: tuple[str, str]) -> None:
    kubernetes_validate.validate(OBJECTS[key], kubernetes_validate.latest_version(), strict=True)


@pytest.mark.parametrize("name", ["quorate-0", "quorate-1", "quorate-2"])
def test_a_pod_has_its_own_name_secret_and_volume(name: str) -> None:
    pod, labels = PODS[name], SETS[name]["template"]["metadata"]["labels"]
    data, _, tls = pod["volumes"]

    assert (name, name, "nodes") == (labels["app.kubernetes.io/instance"], pod["hostname"], pod["subdomain"])
    assert (1, name, [CONTAINER]) == (SETS[name]["replicas"], labels["statefulset.kubernetes.io/pod-name"], pod["containers"])
    assert (f"{name}-tls", f"data-{name}") == (tls["secret"]["secretName"], data["persistentVolumeClaim"]["claimName"])
    assert ("PersistentVolumeClaim", f"data-{name}") in OBJECTS
    rules = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert ["quorate", name] == [value for rule in rules for value in rule["labelSelector"]["matchLabels"].values()]


def test_pods_find_each_other_before_they_are_ready_and_are_stopped_only_by_one_eviction_at_a_time() -> None:
    budget = OBJECTS["PodDisruptionBudget", "quorate"]["spec"]

    assert OBJECTS["Service", "nodes"]["spec"]["publishNotReadyAddresses"]
    assert {"maxUnavailable": 1, "selector": {"matchLabels": {"app.kubernetes.io/name": "quorate"}}} == budget
    assert {"quorate"} == {each["template"]["metadata"]["labels"]["app.kubernetes.io/name"] for each in SETS.values()}
