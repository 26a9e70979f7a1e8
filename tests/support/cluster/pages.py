"""Fetches a page from the HTTP port of a node."""

import urllib.request

from quorate.cluster.local import LocalCluster


def fetch(cluster: LocalCluster, name: str, path: str = "/") -> str:
    with urllib.request.urlopen(f"http://{cluster.http_address(name)}{path}", timeout=30) as answer:
        text: str = answer.read().decode()
        return text
