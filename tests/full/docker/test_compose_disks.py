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


def scenario_file(folder, faults, *, each="500ms", duration="3s"):
    schedule = [{"after" if index else "at": "0s", "for": each, "fault": fault} for index, fault in enumerate(faults)]
    (folder / "disks.yaml").write_text(json.dumps({"name": "disks", "doc": "Damages disks.", "duration": duration, "schedule": schedule}))
    return folder / "disks.yaml"


def signal_run(project, fault, folder, *, signal, when):
    """Sends a signal to a run's process group, as a terminal does, once the shell command `when` succeeds."""
    scenario = scenario_file(folder, [fault], each="10m", duration="10m")
    project.shell(
        f"set -m; quorate --compose chaos run {scenario} --out {folder}/run >{folder}/log 2>&1 & "
        f"until {when}; do kill -0 $! || exit; sleep 0.05; done; kill -{signal} -- -$!; wait $! || true"
    )


def run(project, scenario, folder):
    project.shell(f"quorate --compose chaos run {scenario} --seed 1 --out {folder} || true")
    return record.read(folder / "run.json")


def test_a_run_damages_the_volumes_and_keeps_the_keys(project, tmp_path):
    faults = ["damage-snapshot n1", "shorten-log n2", "roll-back-disk n3", "clone n1"]
    up(project, "raft")  # Its directory is the root of a volume, which cannot be renamed.
    project.shell(PUT)

    made = run(project, scenario_file(tmp_path, faults), tmp_path / "run")

    require_passed(made.verdict, made.reasons)
    assert (faults, ()) == ([band.text for band in made.faults], made.foreign_faults)
    assert "could destroy the keys" in project.shell("quorate --compose chaos run control-lying-disks", code=5)
    check_intact(project)


def test_healing_replaces_the_disk_that_a_killed_run_has_wiped(project, tmp_path):
    up(project, "zab")
    project.shell(PUT)

    signal_run(project, "wipe-disk n2", tmp_path, signal="KILL", when=f"grep --quiet 'wipe-disk n2, for' {tmp_path}/log")

    check_intact(project)


@pytest.mark.exhaustive
def test_ctrl_c_while_a_volume_is_being_changed_leaves_the_cluster_intact(project, tmp_path):
    up(project, "zab")
    project.shell(PUT)

    when = f"docker ps --format '{{{{.Names}}}}' | grep -E '^{project.project}-n2-[0-9a-f]{{8}}$'"
    signal_run(project, "roll-back-disk n2", tmp_path, signal="INT", when=when)

    assert "The run was interrupted." in record.read(tmp_path / "run" / "run.json").reasons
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
