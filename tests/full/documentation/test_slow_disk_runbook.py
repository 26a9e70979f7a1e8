"""The runbooks "A slow disk" and "A disk is stalled", followed on real nodes from the fault to a healthy cluster."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from quorate.cluster.local import LocalCluster
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(300)]


class Operator(Tour):
    def __init__(self, folder: Path, cluster: LocalCluster) -> None:
        super().__init__(folder)
        self.cluster, tls = cluster, cluster.directory.certificates_path
        self.environment |= {
            "QUORATE_ENDPOINTS": cluster.endpoints,
            "QUORATE_AUTHORITY": f"{tls}/authority.pem",
            "QUORATE_CERTIFICATE": f"{tls}/admin.pem",
        }

    def follow(self, title: str, number: int = 0, *, node: str = "n1") -> str:
        section = page("docs/operations/runbooks.md").partition(f"\n### {title}\n")[2].partition("\n### ")[0]
        self.environment["METRICS"] = f"https://{self.cluster.http_address(node)}/metrics"
        return self.run(f"set -euo pipefail\n{list(blocks(section))[number].body}", codes=[0])

    def chaos(self, fault: str) -> None:
        self.run(f"env -u QUORATE_ENDPOINTS quorate chaos {fault} --data nodes", codes=[0])

    def probe(self, kind: str) -> set[str]:
        """Returns the status codes that a probe of deploy/kubernetes.yaml gets from the nodes."""
        *_, stateful_set = yaml.safe_load_all(page("deploy/kubernetes.yaml"))
        path = stateful_set["spec"]["template"]["spec"]["containers"][0][kind]["httpGet"]["path"]
        curl = "curl -s -o /dev/null -w '%{http_code}'"
        return {self.run(f"{curl} http://{self.cluster.http_address(name)}{path}", codes=[0]) for name in self.cluster.names}

    async def fix_the_storage(self) -> None:
        self.chaos("heal")

        def is_healthy() -> bool:
            status = self.run("quorate status", codes=range(6))
            return "1 more can fail" in status and "stalled" not in status

        await until(is_healthy, "the cluster is healthy", blocking=True)
        self.run("quorate put x healthy --timeout 60", codes=[0])


@pytest.fixture
def operator(tmp_path: Path, engine: str) -> Iterator[Operator]:
    with LocalCluster.create(tmp_path / "nodes", engine=engine, settings={"faults": {"files": True, "admin": True}}) as cluster:
        cluster.secure()
        cluster.start()
        cluster.wait_ready()
        yield Operator(tmp_path, cluster)


@pytest.mark.every_engine
@pytest.mark.parametrize("slow", ["leader", "all"])
async def test_the_transfer_of_a_slow_disk_leaves_a_cluster_that_accepts_writes(operator: Operator, slow: str) -> None:
    leader = operator.cluster.wait_leader()
    operator.chaos(f"slow-disk {slow} 1200ms --for 5m")
    operator.run("quorate put x before --timeout 60", codes=[0])

    def shows_the_delay() -> bool:
        return float(re.search(r"_sum\S* (\S+)", operator.follow("A slow disk", node=leader))[1]) >= 1.2

    await until(shows_the_delay, "the metric includes a slow sync", blocking=True)
    assert "is now the leader" in operator.follow("A slow disk", 1)
    operator.run("quorate put x after --timeout 60", codes=[0])
    assert leader != operator.cluster.wait_leader()
    await operator.fix_the_storage()


async def test_kubernetes_restarts_no_node_while_all_disks_are_stalled(operator: Operator) -> None:
    operator.chaos("stall-disk all --for 5m")
    await until(lambda: operator.probe("readinessProbe") == {"503"}, "no node is ready", blocking=True)
    assert {"200"} == operator.probe("livenessProbe") == operator.probe("startupProbe")
    assert "No other node can take over" in " ".join(operator.follow("A disk is stalled").split())
    await operator.fix_the_storage()
