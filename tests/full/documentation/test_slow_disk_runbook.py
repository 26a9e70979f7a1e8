"""The runbooks "A slow disk" and "A disk is stalled", followed on real nodes from the fault to a healthy cluster."""

import re

import pytest

from quorate.cluster.dashboard.alarms import Runbook
from tests.support.cluster.processes import FAULTY
from tests.support.deploy.manifest import CONTAINER
from tests.support.documentation.runbooks import Operator, operator
from tests.support.waiting import until

__all__ = ["operator"]
pytestmark = [pytest.mark.timeout(300)]


def probe(operator: Operator, kind: str) -> set[str]:
    """Returns the status codes that a probe of deploy/kubernetes.yaml gets from the nodes."""
    path = CONTAINER[kind]["httpGet"]["path"]
    curl = "curl -s -o /dev/null -w '%{http_code}'"
    return {operator.run(f"{curl} http://{operator.cluster.http_address(name)}{path}", codes=[0]) for name in operator.cluster.names}


@pytest.mark.exhaustive(keep=2)
@pytest.mark.every_engine
@pytest.mark.parametrize("slow", ["leader", "all"])
@pytest.mark.runbook("A slow disk")
async def test_the_transfer_of_a_slow_disk_leaves_a_cluster_that_accepts_writes(operator: Operator, engine: str, slow: str) -> None:
    await operator.create(engine, tls=True, **FAULTY)
    leader = operator.cluster.wait_leader()
    operator.chaos(f"slow-disk {slow} 1200ms --for 5m")
    operator.run("quorate put x before --timeout 60", codes=[0])

    def shows_the_delay() -> bool:
        return float(re.search(r"_sum\S* (\S+)", operator.follow("A slow disk", node=leader))[1]) >= 1.2

    await until(shows_the_delay, "the metric includes a slow sync", blocking=True)
    assert "is now the leader" in operator.follow("A slow disk", 1)
    operator.run("quorate put x after --timeout 60", codes=[0])
    assert leader != operator.cluster.wait_leader()
    operator.chaos("heal")
    await operator.check_healthy(without=Runbook.DISK_STALLED)


@pytest.mark.runbook("A disk is stalled")
async def test_kubernetes_restarts_no_node_while_all_disks_are_stalled(operator: Operator, engine: str) -> None:
    await operator.create(engine, tls=True, **FAULTY)
    operator.chaos("stall-disk all --for 5m")
    await until(lambda: probe(operator, "readinessProbe") == {"503"}, "no node is ready", blocking=True)
    assert {"200"} == probe(operator, "livenessProbe") == probe(operator, "startupProbe")
    assert "No other node can take over" in " ".join(operator.follow("A disk is stalled").split())
    operator.chaos("heal")
    await operator.check_healthy(without=Runbook.DISK_STALLED)
