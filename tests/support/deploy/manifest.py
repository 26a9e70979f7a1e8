"""Reads deploy/kubernetes.yaml."""

import yaml

from tests.support.documentation.pages import page

OBJECTS = {each["kind"]: each for each in yaml.safe_load_all(page("deploy/kubernetes.yaml"))}
SET = OBJECTS["StatefulSet"]["spec"]
