"""The Compose files in both sizes, and the advice of `quorate --compose`, which is followed here on a fake Docker engine."""

import json
import re
import tomllib

import pytest

from quorate.cluster.client.faults import LINK, ActiveFault, NodeFaultReport
from quorate.cluster.client.status import NodeStatus
from quorate.cluster.config.settings import LogConfig
from quorate.cluster.overview.diagnosis import healing_advice
from quorate.cluster.overview.view import NodeView, View
from quorate.cluster.targets import Capability, ComposeCluster
from quorate.cluster.targets.compose import SETTLE_S, START_S
from quorate.cluster.targets.compose_variables import DEFAULTS, ETCD_FILE, MAIN_FILE, PROXY_FILE, SETTINGS, setting_variable
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest, UnsuitableCluster
from tests.support.fake_docker import FakeDocker, services
from tests.support.paths import ROOT

UP = "QUORATE_ENGINE=zab QUORATE_PORT_2=9002 QUORATE_HTTP_PORT_1=9201 QUORATE_CONTROL=9474 QUORATE_IMAGE=mine docker compose up --detach"
WITH_ETCD = UP.replace(" up ", f" --file {MAIN_FILE} --file {ETCD_FILE} up ")


@pytest.fixture
def docker(monkeypatch):
    return FakeDocker(monkeypatch)


def commands_in(text):
    return re.findall(r"`([^`]*(?:compose|quorate) [^`]*)`", text)


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("files", [[MAIN_FILE], [PROXY_FILE], [MAIN_FILE, ETCD_FILE]], ids=" ".join)
def test_every_node_reaches_every_other_through_its_own_link_of_the_proxy(docker, files, size):
    project = docker.follow(f"QUORATE_NODES={size} docker compose {' '.join(f'--file {file}' for file in files)} up --detach")
    proxy = tomllib.loads(docker.services["proxy"]["environment"].get("PROXY_TOML") or (ROOT / "docker-compose.proxy.toml").read_text())

    assert [f"n{number + 1}" for number in range(size)] == list(project.names) == list(proxy["nodes"])
    assert (files == [PROXY_FILE], ETCD_FILE in files) == (project.has(Capability.CLIENT_PROXY), project.has(Capability.ETCD))
    for name in project.names:
        members, routes = (json.loads(docker.services[name]["environment"][f"QUORATE_{each}"]) for each in ("MEMBERS", "ROUTES"))
        others = [other for other in project.names if other != name]
        assert project.addresses == {member: addresses["client"] for member, addresses in members.items()}
        assert [proxy["links"][f"{name}>{other}"].replace("0.0.0.0", "proxy") for other in others] == [routes[other] for other in others]


def test_the_known_defaults_are_those_of_the_files():
    files = [*ROOT.glob("docker-compose*.yml"), *ROOT.glob("deploy/compose/*.yml")]
    found = {pair for file in files for pair in re.findall(r"\$\{(\w+):-(.*?)\}", file.read_text())}

    assert {("QUORATE_ENGINE", "raft"), ("QUORATE_NODES", "3"), ("QUORATE_COMPILED", "false"), *DEFAULTS.items()} == found


@pytest.mark.parametrize("name", scenario_files.names())
def test_a_built_in_scenario_runs_after_at_most_one_suggested_command(docker, name):
    scenario = scenario_files.named(name)
    try:
        ClusterUnderTest.running(scenario, scenario.engine, project := docker.follow(UP))
    except UnsuitableCluster as error:
        assert f"replace --compose with --engine {scenario.engine or 'zab'}," in error.message
        [command] = commands_in(error.message)
        ClusterUnderTest.running(scenario, scenario.engine, project := docker.follow(command))

    assert (scenario.engine or "zab", max(3, scenario.nodes)) == (project.engine, len(docker.members))
    assert dict(word.split("=") for word in UP.split()[1:5]).items() <= docker.variables.items()


def test_the_files_leave_the_log_settings_at_the_defaults_of_a_node():
    assert {setting_variable(f"log.{name}"): str(value) for name, value in LogConfig()} == SETTINGS


def test_later_advice_keeps_the_settings_that_a_scenario_needed(docker):
    project = docker.follow(docker.follow(UP).reconfiguration(settings={"log.keep_mib": "0"}))

    assert "0" == docker.follow(project.reconfiguration(node_count=5)).setting("log.keep_mib")
    assert "" == project.reconfiguration(settings={"timing.lease_ms": "200"})


def test_a_scenario_that_can_destroy_keys_is_refused_if_the_project_has_any(docker):
    docker.key_count = 1

    with pytest.raises(UnsuitableCluster, match="could destroy the keys of the Compose project"):
        ClusterUnderTest.running(scenario_files.named("control-lying-disks"), "", docker.follow(UP))


async def test_keys_that_appear_while_the_nodes_start_are_protected_too(docker, monkeypatch):
    monkeypatch.setattr(ComposeCluster, "wait_leader", lambda _: "n1")
    tested = ClusterUnderTest.running(scenario_files.named("control-lying-disks"), "", docker.follow(UP))
    docker.key_count = 1

    with pytest.raises(UnsuitableCluster, match="could destroy the keys"):
        await tested.begin()


@pytest.mark.parametrize(
    ("client", "expected"),
    [("127.0.0.1:7001", "quorate --compose chaos heal"), ("n1:7001", "quorate chaos heal --endpoints n1:7001 --proxy proxy:8474")],
)
def test_the_advice_on_healing_works_where_the_nodes_were_reached_from(client, expected):
    environment = services([MAIN_FILE], {})["n1"]["environment"]
    status = NodeStatus(node="n1", cluster=environment["QUORATE_CLUSTER"], reports_faults=True)
    faults = NodeFaultReport((ActiveFault(LINK, text="drop 10%"),), (LINK,), proxy=environment["QUORATE_FAULTS__PROXY"])

    assert [expected] == commands_in(healing_advice(View([NodeView("n1", client, status, "", faults=faults)], is_local=False)))


@pytest.mark.parametrize("up", [UP, WITH_ETCD, UP.replace(" up ", f" --file {PROXY_FILE} up ")])
@pytest.mark.parametrize("size", [3, 5])
def test_the_advice_on_a_missing_container_recreates_the_same_project(docker, up, size):
    docker.follow(f"QUORATE_NODES={size} {up}")
    before = dict(docker.services)
    del docker.services["n3"]

    assert "" == docker.follow(*commands_in(ComposeCluster().warning)).warning
    assert before == docker.services


@pytest.mark.parametrize(("capability", "file"), [(Capability.ETCD, PROXY_FILE), (Capability.CLIENT_PROXY, MAIN_FILE)])
def test_the_advice_on_a_missing_capability_keeps_the_engine_and_the_size(docker, capability, file):
    project = docker.follow(f"QUORATE_ENGINE=zab QUORATE_NODES=5 docker compose --file {file} up --detach")

    project = docker.follow(*commands_in(project.refusal(capability, "this").message))

    assert (True, "zab", 5) == (project.has(capability), project.engine, len(project.names))


@pytest.mark.parametrize(("choice", "size"), [(0, 5), (1, 3)])
def test_a_cluster_of_five_in_three_containers_is_reported_with_two_remedies(docker, choice, size):
    docker.follow(f"QUORATE_NODES=5 {UP}")
    docker.silent.add("n1")

    project = docker.follow(commands_in(docker.follow(UP).warning)[choice])

    assert ("", "zab", size, size) == (project.warning, project.engine, len(project.names), len(docker.members))


async def test_a_run_names_the_node_that_waits_to_be_added(docker):
    docker.follow(UP)
    tested = ClusterUnderTest.running(scenario_files.named("bridge"), "", docker.follow(f"QUORATE_NODES=5 {UP}"))

    with pytest.raises(UnsuitableCluster, match=r"n4 cannot participate.*member add"):
        await tested.begin()


@pytest.mark.parametrize(
    ("silent", "strangers", "expected_s"),
    [([], [], 0), ([], ["n3"], 0), ([], ["n2", "n3"], 0), (["n3"], [], SETTLE_S), (["n1", "n2", "n3"], [], START_S)],
)
def test_a_new_project_is_awaited_only_while_that_can_help(docker, silent, strangers, expected_s):
    docker.health, docker.silent = "starting", set(silent)
    project = docker.follow(UP)
    for name in strangers:
        docker.members.remove(name)

    project.wait_started()

    assert expected_s == docker.now_s


def test_three_nodes_keep_the_volumes_of_earlier_releases():
    for file in MAIN_FILE, PROXY_FILE:
        found = {name: service["volumes"] for name, service in services([file], {}).items() if name != "proxy"}

        assert {name: [f"{name}:/data", f"{name}-engines:/engines"] for name in ("n1", "n2", "n3")} == found


@pytest.mark.parametrize("size", [3, 5])
@pytest.mark.parametrize("file", [MAIN_FILE, PROXY_FILE])
def test_the_proxy_may_serve_the_other_containers_under_the_name_that_they_use(docker, file, size):
    docker.follow(f"QUORATE_NODES={size} docker compose --file {file} up --detach")
    proxy = docker.services["proxy"]

    assert "true" == proxy["environment"]["QUORATE_INSECURE"]
    assert f"{proxy['hostname']}:8474" == docker.services["n1"]["environment"]["QUORATE_FAULTS__PROXY"]
    assert f"Host: {proxy['hostname']}" in proxy["healthcheck"]["test"][-1]
