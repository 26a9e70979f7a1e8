"""The Kubernetes manifest matches the schema and allows only one pod to be evicted at a time."""

import kubernetes_validate
import pytest

from tests.support.deploy.manifest import OBJECTS, SET


@pytest.mark.parametrize("kind", OBJECTS)
def test_every_manifest_field_is_in_the_kubernetes_schema(kind: str) -> None:
    kubernetes_validate.validate(OBJECTS[kind], kubernetes_validate.latest_version(), strict=True)


def test_pods_start_together_and_are_evicted_one_at_a_time() -> None:
    assert ("Parallel", OBJECTS["Service"]["metadata"]["name"]) == (SET["podManagementPolicy"], SET["serviceName"])
    assert OBJECTS["Service"]["spec"]["publishNotReadyAddresses"]
    assert {"maxUnavailable": 1, "selector": SET["selector"]} == OBJECTS["PodDisruptionBudget"]["spec"]
