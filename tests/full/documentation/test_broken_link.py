"""The runbook "A link is broken" leads from the fault to a cluster that survives its leader, also during an upgrade."""

import json
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour
from tests.support.older_release import install_older_release
from tests.support.waiting import until

pytestmark = [pytest.mark.timeout(600)]

RUNBOOK = page("docs/operations/runbooks.md").partition("### A link is broken")[2].partition("\n### ")[0]


@pytest.mark.parametrize(
    ("fault", "symptom", "older"),
    [
        ("refuse", "n2 cannot connect to n3", ()),
        ("refuse", "n2 cannot connect to n3", ("n1", "n3")),
        ("drop 100%", "n2 cannot connect to n3", ("n1", "n3")),
    ],
)
@pytest.mark.runbook("A link is broken")
async def test_the_runbook_restores_fault_tolerance(tmp_path: Path, fault: str, symptom: str, older: tuple[str, ...]) -> None:
    with LocalCluster.create(tmp_path / "nodes", proxied=True) as cluster:
        if older:
            cluster.start(*older, environment=install_older_release(tmp_path / "release"))
        cluster.start()
        cluster.wait_ready()
        operator, [block] = Tour(tmp_path), blocks(RUNBOOK)
        operator.environment["QUORATE_ENDPOINTS"] = cluster.endpoints
        firewall = "env -u QUORATE_ENDPOINTS quorate --data nodes chaos"
        operator.run("quorate leader transfer n1 && quorate --group _topics leader transfer n3", codes=[0])

        operator.run(f"{firewall} {fault} --link n2:n3 --for 600s", codes=[0])
        await until(lambda: symptom in operator.run("quorate status"), "the alarm is raised", blocking=True)
        output = operator.run(f"set -e\n{block.body}", codes=[0])
        assert f"`{symptom}" in RUNBOOK
        assert "0 more can fail" in output and "Alarm: The link between n2 and n3 is broken" in output
        assert [["n2", "n3"]] == [link["nodes"] for link in json.loads(operator.run("quorate status --json"))["broken_links"]]
        assert "removing n1 would stop writes" in operator.run("quorate member remove n1", codes=[5])

        operator.run(f"{firewall} heal", codes=[0])
        await until(lambda: "1 more can fail." in operator.run("quorate status"), "the link works", blocking=True)
        assert "is broken" not in operator.run("quorate status")
        cluster.kill("n1")
        operator.run("quorate put x 1 --timeout 60", codes=[0])
