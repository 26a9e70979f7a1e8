"""`quorate --compose` on real containers: the README's three steps on each engine, and the control of the containers."""

import json
import os
import signal
import subprocess
from contextlib import contextmanager

import httpx
import pytest

from quorate.cluster.config.settings import UNSAFE
from quorate.protocols.engines import ENGINES
from quorate.testkit.chaos import record
from tests.full.docker.compose import TEST_S, Compose, missing, remove_image
from tests.support.documentation.pages import blocks, page
from tests.support.older_release import LATEST_RELEASE, RELEASE_0_4, extract_older_release
from tests.support.paths import ROOT
from tests.support.runs import require_passed

pytestmark = [pytest.mark.timeout(TEST_S), pytest.mark.skipif(bool(reason := missing()), reason=f"docker: {reason}")]


@pytest.fixture
def project(image):
    compose = Compose(image=image)
    yield compose
    compose.destroy()


@pytest.fixture
def compose(project):
    project.up()
    return project


def documented(name, words):
    """Returns the lines of the page's shell block that contains the words. The image has been built already."""
    [block] = [each for each in blocks(page(name), "sh") if words in each.body]
    return block.body.replace("--build", "--no-build").replace(" exec ", " exec -T ").splitlines()


def chaos_status(compose):
    return json.loads(compose.shell("quorate --compose chaos status --json"))


def processes(compose):
    return [node["process"] for node in chaos_status(compose)["nodes"].values()]


def keys(compose):
    return compose.shell("quorate --compose range --keys --timeout 60 || test $? = 1").removeprefix("no keys").split()


@contextmanager
def started(compose, line, awaited):
    """Starts a command in its own process group, and yields it once it has printed the awaited words."""
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True, "start_new_session": True}
    with subprocess.Popen(line.split(), env=compose.environment, cwd=ROOT, **options) as process:
        try:
            assert any(awaited in printed for printed in process.stdout)
            yield process
        finally:
            process.kill()


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("algorithm", [name for name in ENGINES if name not in UNSAFE])
def test_the_three_steps_of_the_readme_work(project, algorithm, tmp_path):
    lines = [
        line.replace("=zab", f"={algorithm}").replace("--out run", f"--out {tmp_path}") for line in documented("README.md", "--compose")
    ]
    _, status, _, transaction, _, jitter, kills, split_brain = map(project.shell, lines)

    target = f"the Compose project {project.project}"
    assert f"Engine: {algorithm}." in status
    assert "committed" in transaction
    assert [True] * 3 == [output.startswith(f"Target: {target}") for output in (jitter, kills, split_brain)]
    assert target in (tmp_path / "report.html").read_text()
    assert ("PASSED" in jitter, "PASSED" in kills, "\nVALID" in split_brain) == (True, True, True)
    assert max(node["incarnation"] for node in json.loads(project.shell("quorate --compose status --json"))["nodes"]) > 1
    assert ["greeting"] == keys(project)


def test_the_commands_of_the_manual_work(project):
    *_, killed, value, restarted, log, _ = map(project.shell, documented("docs/operations/compose.md", "--compose status"))

    name = killed.split()[1].rstrip(".")
    assert f"Run `quorate --compose start {name}`" in killed
    assert ("hello\n", f"Started {name}.\n") == (value, restarted)
    assert {"n1"} == {line.split()[1] for line in log.splitlines()}
    assert "has no nodes" in project.shell("quorate --compose chaos run one-way", code=3)


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("algorithm", ["raft", "zab"])  # The data directory of Raft is a link to another volume.
def test_a_restore_replaces_the_keys_and_keeps_the_engine(project, algorithm, tmp_path):
    project.shell(f"QUORATE_ENGINE={algorithm} docker compose up --no-build --detach")
    project.shell(f"quorate --compose put before 1 && quorate --compose backup {tmp_path}/cluster.backup && quorate --compose put after 1")

    assert "not a valid backup" in project.shell("quorate --compose restore README.md --replace", code=5)
    assert ["after", "before"] == keys(project)

    project.shell("\n".join([f"cd {tmp_path}", *documented("docs/operations/compose.md", "restore")]))

    assert ["before"] == keys(project)
    assert f"Engine: {algorithm}." in project.shell("quorate --compose status")


def test_a_user_with_only_docker_can_run_chaos(compose, tmp_path):
    for line in documented("docs/operations/compose.md", " exec "):
        compose.shell(f"cd {tmp_path} && {line}")

    assert "PASSED" in (tmp_path / "report.html").read_text()
    refused = compose.shell("docker compose exec -T n1 quorate --proxy proxy:8474 chaos run leader-kill-loop", code=5)
    assert "needs control of the nodes' processes" in refused
    assert "--proxy proxy:8474" in compose.shell("docker compose exec -T n1 quorate chaos heal", code=2)


@pytest.mark.parametrize("commit", [LATEST_RELEASE, pytest.param(RELEASE_0_4, marks=pytest.mark.exhaustive)])
def test_volumes_of_an_older_release_open_and_each_engine_keeps_its_data(project, tmp_path, commit):
    extract_older_release(tmp_path, commit=commit)
    older = f"{project.project}:older"
    try:
        project.shell(f"QUORATE_IMAGE={older} docker compose --file {tmp_path}/docker-compose.yml up --build --detach")
        project.shell("quorate --compose put older 1")
        found = []
        for engine in ("zab", "", "ZAB", "Raft"):
            project.shell(f"QUORATE_ENGINE={engine} docker compose up --no-build --detach")
            found.append(keys(project))
            project.shell(f"quorate --compose put {engine or 'unset'} 1")
    finally:
        remove_image(older)

    assert [[], ["older"], ["zab"], ["older", "unset"]] == found


def test_the_status_and_the_dashboard_show_all_nodes_and_an_active_fault(compose):
    compose.shell("quorate --compose put greeting hello && quorate --compose chaos delay 3ms --for 10m")
    pages = [httpx.get(f"http://127.0.0.1:{port}/", trust_env=False, timeout=60).text for port in compose.http_ports.values()]

    for text in (compose.shell("quorate --compose status"), *pages):
        assert [True] * 3 == [words in text for words in ("3 of 3 voters are up", "raft", "delay 3 ms")], text
    assert "`quorate --compose chaos heal`" in compose.shell("quorate --compose chaos run one-way", code=5)


@pytest.mark.exhaustive(keep=1)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_run_heals_the_containers_and_removes_its_keys(compose, number, tmp_path):
    steps = [{"at": f"{at}s", "for": "5m", "fault": fault} for at, fault in ((0, "drop 5%"), (0, "kill n1"), (5, "pause n2"))]
    (tmp_path / "long.yaml").write_text(json.dumps({"name": "long", "doc": "It lasts.", "duration": "305s", "schedule": steps}))
    with started(compose, f"quorate --compose chaos run {tmp_path}/long.yaml --out {tmp_path}", "pause n2, for") as run:
        os.killpg(run.pid, number)
        assert "The run was interrupted." in run.communicate()[0]

    assert (["running"] * 3, {}, []) == (processes(compose), chaos_status(compose)["transactions"], keys(compose))


def test_faults_end_although_their_command_is_killed(compose):
    for verb, state in (("pause", "paused"), ("kill", "down")):
        with started(compose, f"quorate --compose chaos {verb} n2 --for 10m", "active for"):
            assert ["running", state, "running"] == processes(compose)
        compose.wait_until(lambda: ["running"] * 3 == processes(compose), "the watchdog has ended the fault")


def test_healing_repairs_what_docker_commands_broke_and_followed_logs_continue(compose):
    with started(compose, "quorate --compose logs n1 --follow --lines 1", " n1 ") as following:
        compose.shell("docker compose kill n1 proxy && docker compose pause n2")
        assert "proxy between the nodes is not running; run `quorate --compose start`" in compose.shell("quorate --compose status || true")
        healed = json.loads(compose.shell("quorate --compose chaos heal --json"))

        assert (True, ["n1"], ["n2"]) == (healed["healed"], healed["started"], healed["resumed"])
        assert any("log opened" in line for line in following.stdout)
    assert "Started the fault proxy." in compose.shell("docker compose kill proxy && quorate --compose start")
    assert "no container for n3" in compose.shell("docker compose rm --stop --force n3 && quorate --compose put a b --timeout 60")


def test_a_container_that_exits_by_itself_is_a_violation(compose, tmp_path):
    with started(compose, f"quorate --compose chaos run jitter-and-reorder --out {tmp_path}", ", for 6 s") as run:
        compose.shell(f"docker exec {compose.container('n3')} python -c 'import os; os.kill(1, 15)' || true")  # Docker is not asked to.
        run.communicate()

    assert (1, ["n3"]) == (run.returncode, [each.node for each in record.read(tmp_path / "run.json").endings])


def test_power_failures_lose_nothing(compose, tmp_path):
    compose.shell(f"quorate --compose chaos run all-crash-restart --out {tmp_path} || true")
    made = record.read(tmp_path / "run.json")

    require_passed(made.verdict, made.reasons)


def test_large_values_cross_thin_links_without_an_election(compose, tmp_path):
    compose.shell(f"quorate --compose chaos run thin-links --out {tmp_path} || true")
    made = record.read(tmp_path / "run.json")

    require_passed(made.verdict, made.reasons)


def test_clients_write_through_the_followers_if_they_cannot_reach_the_leader(project, tmp_path):
    project.environment["COMPOSE_FILE"] = str(ROOT / "docker-compose.proxy.yml")
    try:
        project.shell("docker compose up --no-build --detach")
        project.shell(f"quorate --compose chaos run unreachable-leader --out {tmp_path} || true")
    finally:
        project.shell("docker compose down")
    made = record.read(tmp_path / "run.json")

    require_passed(made.verdict, made.reasons)


def test_client_links_have_faults_only_in_the_file_that_sends_clients_through_the_proxy(compose):
    fault = "quorate --compose chaos cut --link client:n1 --for 10m"
    assert "--file docker-compose.proxy.yml" in compose.shell(fault, code=2)
    compose.shell("docker compose down")
    compose.environment["COMPOSE_FILE"] = str(ROOT / "docker-compose.proxy.yml")
    try:
        compose.shell(f"docker compose up --no-build --detach && {fault}")

        assert [False, True, True] == [node["answers"] for node in chaos_status(compose)["nodes"].values()]
        compose.shell("quorate --compose chaos heal")
    finally:
        compose.shell("docker compose down")
