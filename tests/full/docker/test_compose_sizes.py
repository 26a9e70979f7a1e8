"""Five nodes on real containers, and changes of the size over existing volumes, made by following the advice of the commands."""

import json
import re

import pytest

from quorate.testkit.chaos import record
from tests.full.docker.compose import FIVE_NODES, NODES, TEST_S, Compose, missing
from tests.support.runs import require_passed

pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}")]

UP = "QUORATE_ENGINE=zab docker compose up --no-build --detach"


@pytest.fixture
def project(image, tmp_path):
    compose = Compose(image=image)
    compose.environment["XDG_STATE_HOME"] = str(tmp_path / "state")
    yield compose
    compose.shell("docker compose down --timeout 0 && docker compose --file docker-compose.proxy.yml down --timeout 0")
    compose.destroy()


def follow(project, advice, index=0):
    project.shell(re.findall(r"`([^`]*)`", advice)[index].replace("docker-compose ", "docker compose "))


def wait_for_voters(project, names):
    def voters():
        return tuple(each["name"] for each in json.loads(project.shell("quorate --compose member list --json")) if each["voter"])

    project.wait_until(lambda: names == tuple(sorted(voters())), f"the voters are {names}")


def run(project, name, folder):
    project.shell(f"quorate --compose chaos run {name} --seed 1 --out {folder} || true")
    return record.read(folder / "run.json")


def test_a_cluster_grows_shrinks_and_is_restored_without_losing_its_key_or_its_engine(project, tmp_path):
    def check(names):
        wait_for_voters(project, names)
        assert "hello\n" == project.shell("quorate --compose get greeting --timeout 60")
        assert "Engine: zab." in project.shell("quorate --compose status")

    def grow():
        follow(project, project.shell("quorate --compose chaos run bridge", code=5))
        check(FIVE_NODES)

    project.shell(f"{UP} && quorate --compose put greeting hello --timeout 60 && quorate --compose backup {tmp_path}/backup")
    grow()

    project.shell(UP)
    project.wait_healthy()
    refused = project.shell(f"quorate --compose restore {tmp_path}/backup --replace", code=5)
    assert "no container for n4, n5" in refused
    follow(project, refused, 1)
    check(NODES)

    project.shell(f"quorate --compose restore {tmp_path}/backup --replace")
    grow()  # The volumes of n4 and n5 held the data of the cluster before the restore.


def test_membership_faults_end_on_five_nodes_and_healing_respects_the_operator(project, tmp_path):
    project.shell(f"QUORATE_NODES=5 {UP}")
    made = run(project, "membership-churn", tmp_path / "run")
    require_passed(made.verdict, made.reasons)

    project.shell("quorate --compose member remove n5 && quorate --compose member add n5 --learner")
    project.shell("quorate --compose chaos remove n4 --for 10m & until quorate --compose chaos status | grep 'remove n4'; do :; done; "
                  "quorate --compose chaos heal && wait $!")  # fmt: skip

    wait_for_voters(project, FIVE_NODES[:4])


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "name", ["bridge", "majorities-ring", "majority-partition", "minority-partition", "unreachable-leader", "control-log-shipping"]
)
def test_a_refused_scenario_runs_after_the_suggested_command(project, name, tmp_path):
    project.shell(UP)
    follow(project, project.shell(f"quorate --compose chaos run {name}", code=5))

    made = run(project, name, tmp_path / "run")

    if name.startswith("control-"):
        assert "violated" == made.verdict.value
    else:
        require_passed(made.verdict, made.reasons)


@pytest.mark.exhaustive
def test_a_user_with_only_docker_restores_five_nodes_with_the_variables_set(project, tmp_path):
    project.environment |= {"QUORATE_ENGINE": "zab", "QUORATE_NODES": "5"}
    project.shell(f"{UP} && quorate --compose put greeting hello --timeout 60 && quorate --compose backup {tmp_path}/backup")

    project.shell("docker compose down --volumes")
    for name in FIVE_NODES:
        project.shell(f"docker compose run --rm -T {name} restore - <{tmp_path}/backup")

    assert project.shell(f"{UP} && quorate --compose get greeting --timeout 60").endswith("\nhello\n")
    wait_for_voters(project, FIVE_NODES)


@pytest.mark.exhaustive
def test_a_restore_warns_of_the_backup_of_another_engine(project, tmp_path):
    project.shell(f"{UP} && quorate --compose backup {tmp_path}/backup && docker compose up --no-build --detach")

    assert "of a zab cluster" in project.shell(f"quorate --compose restore - --replace <{tmp_path}/backup")


def test_the_status_names_a_node_that_has_lost_its_volumes(project):
    project.shell(f"{UP} && quorate --compose put greeting hello --timeout 60 && docker compose down --timeout 0")
    project.shell(f"docker volume rm {project.project}_n3 {project.project}_n3-engines && {UP}")

    project.wait_until(lambda: "member replace n3" in project.shell("quorate --compose status || true"), "the status names n3")
