"""Reads the Kubernetes manifests in deploy/."""

import yaml

from tests.support.documentation.pages import page

_DOCUMENTS = [each for file in ("kubernetes", "kubernetes-volumes") for each in yaml.safe_load_all(page(f"deploy/{file}.yaml"))]
OBJECTS = {(each["kind"], each["metadata"]["name"]): each for document in _DOCUMENTS for each in document.get("items", [document])}
SETS = {name: each["spec"] for (kind, name), each in OBJECTS.items() if kind == "ReplicaSet"}
PODS = {name: each["template"]["spec"] for name, each in SETS.items()}
[CONTAINER] = PODS["quorate-0"]["containers"]
