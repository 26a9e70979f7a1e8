"""Faults that damage the data directories in the volumes of real containers."""

import json
import re

import pytest

from quorate.testkit.chaos import record
from tests.full.docker.compose import NODES, TEST_S, Compose, missing
from tests.support.runs import require_passed

pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}")]

PUT = "quorate --compose put greeting hello --timeout 60"


@pytest.fixture
def project(image, tmp_path):
    compose = Compose(image=image)
    compose.environment["XDG_STATE_HOME"] = str(tmp_path / "state")
    yield compose
    compose.destroy()


def up(project, engine):
    project.shell(f"QUORATE_ENGINE={engine} docker compose up --no-build --detach")


def check_intact(project):
    """Checks the user's key, the voters and the owner of all files, and that no copy or temporary container is left."""
    members = json.loads(project.shell("quorate --compose chaos heal >/dev/null && quorate --compose member list --json"))
    assert NODES == tuple(sorted(each["name"] for each in members if each["voter"]))
    assert "hello\n" == project.shell("quorate --compose get greeting --timeout 60")
    for name in NODES:
        strays = "find /data /engines -ignore_readdir_race ! -type l ! -user quorate -o -name '*.copy.*' -o -name '*.leaving'"
        assert "" == project.shell(f"docker exec {project.container(name)} {strays}")
    assert len(NODES) + 1 == len(project.shell(f"docker ps --quiet --filter name={project.project}").split())


def run(project, scenario, folder):
    project.shell(f"quorate --compose chaos run {scenario} --seed 1 --out {folder} || true")
    return record.read(folder / "run.json")


def test_a_run_damages_the_volumes_and_keeps_the_keys(project, tmp_path):
    faults = ["damage-snapshot n1", "shorten-log n2", "roll-back-disk n3", "clone n1"]
    schedule = [{"after": "0s", "for": "500ms", "fault": fault} for fault in faults]
    (tmp_path / "disks.yaml").write_text(json.dumps({"name": "disks", "duration": "3s", "schedule": schedule}))
    up(project, "raft")  # Its directory is the root of a volume, which cannot be renamed.
    project.shell(PUT)

    made = run(project, tmp_path / "disks.yaml", tmp_path / "run")

    require_passed(made.verdict, made.reasons)
    assert (faults, ()) == ([band.text for band in made.faults], made.foreign_faults)
    assert "could destroy the keys" in project.shell("quorate --compose chaos run control-lying-disks", code=5)
    check_intact(project)


def test_healing_replaces_the_disk_that_a_killed_run_has_wiped(project, tmp_path):
    (tmp_path / "wipe.yaml").write_text("{name: wipe, duration: 10m, schedule: [{at: 0s, for: 10m, fault: wipe-disk n2}]}")
    up(project, "zab")
    project.shell(PUT)

    project.shell(
        f"quorate --compose chaos run {tmp_path}/wipe.yaml --out {tmp_path}/run >{tmp_path}/log 2>&1 & "
        f"until grep --quiet 'wipe-disk n2, for' {tmp_path}/log; do kill -0 $! || exit; sleep 0.1; done; kill -KILL $!"
    )

    check_intact(project)


@pytest.mark.exhaustive
@pytest.mark.parametrize("name", ["everything", "lost-writes", "snapshot-catch-up"])
def test_a_built_in_scenario_that_damages_disks_passes_and_keeps_the_keys(project, name, tmp_path):
    up(project, "raft")
    project.shell(PUT)
    if name == "snapshot-catch-up":
        advice = project.shell(f"quorate --compose chaos run {name}", code=5)
        project.shell(re.findall(r"`([^`]*)`", advice)[0].replace("docker-compose ", "docker compose "))

    made = run(project, name, tmp_path / "run")

    require_passed(made.verdict, made.reasons)
    check_intact(project)


@pytest.mark.exhaustive
def test_lying_disks_lose_writes_and_leave_a_usable_cluster(project, tmp_path):
    up(project, "raft")

    assert "violated" == run(project, "control-lying-disks", tmp_path / "run").verdict.value
    project.shell(PUT)
    check_intact(project)
