"""`quorate worker` as a real process that receives signals."""

import inspect
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorate.cli.dispatch import run
from quorate.cli.transactions.worker import worker as command
from quorate.cluster.local import LocalCluster
from quorate.sync.transactions import Coordinator
from quorate.transactions.application.sagas.worker import CONCURRENCY, SHUTDOWN_TIMEOUT_S
from tests.support.cluster.processes import running_cluster
from tests.support.paths import ROOT
from tests.support.waiting import PATIENCE_S, wait_until

APPLICATION = "tests.support.cli.worker_application"
each_api = pytest.mark.parametrize("attribute", ["aio", "blocking"])


@contextmanager
def worker(folder: Path, target: str, *options: str, **environment: str) -> Iterator[subprocess.Popen[str]]:
    words = [sys.executable, "-P", "-m", "quorate.cli.main", "worker", target, "--json", *options]
    variables = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
    with (
        (folder / "errors").open("w") as errors,
        subprocess.Popen(words, cwd=folder, env=variables, stdout=subprocess.PIPE, stderr=errors, text=True) as process,
    ):
        try:
            yield process
        finally:
            process.kill()
            print((folder / "errors").read_text())


def ended(process: subprocess.Popen[str]) -> tuple[int, list[str]]:
    """Returns the exit code, and the events that have not been read yet."""
    return process.wait(PATIENCE_S), [json.loads(line)["event"] for line in process.stdout]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    with running_cluster(tmp_path / "cluster", nodes=1) as running:
        yield running


def start_order(cluster: LocalCluster) -> None:
    coordinator = Coordinator(cluster.endpoints, service="shop")
    order = coordinator.saga("order", version=1)(lambda saga: None)
    with coordinator:
        order.start("a")


def steps(folder: Path) -> list[str]:
    return (folder / "steps").read_text().split() if (folder / "steps").exists() else []


@pytest.mark.full
def test_a_module_in_the_working_directory_is_served_until_ctrl_c_even_without_sagas(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("from quorate.transactions import Coordinator\ncoordinator = Coordinator(service='shop')")
    with worker(tmp_path, "shop:coordinator") as process:
        assert {"event": "started", "outboxes": [], "actions": [], "sagas": []} == json.loads(process.stdout.readline())
        process.send_signal(signal.SIGINT)
        assert (0, ["stopped"]) == ended(process)


@pytest.mark.full
@each_api
def test_a_worker_waits_for_the_cluster_and_hands_its_run_over_on_sigterm(cluster: LocalCluster, tmp_path: Path, attribute: str) -> None:
    start_order(cluster)
    cluster.kill(cluster.wait_leader())
    target = f"{APPLICATION}:{attribute}"
    with worker(tmp_path, target, "--shutdown-timeout", str(PATIENCE_S), ENDPOINTS=cluster.endpoints) as process:
        wait_until(lambda: "it will be retried" in (tmp_path / "errors").read_text(), "the first attempt fails")
        cluster.start()
        assert ["shop/order/1"] == json.loads(process.stdout.readline())["sagas"]
        wait_until(lambda: steps(tmp_path), "the step begins")
        process.terminate()
        wait_until((tmp_path / "stopping").exists, "the worker is stopping")
        (tmp_path / "end first").touch()
        assert ((0, ["stopped"]), ["first"]) == (ended(process), steps(tmp_path))
    with worker(tmp_path, target, ENDPOINTS=cluster.endpoints):
        wait_until(lambda: ["first", "second"] == steps(tmp_path), "the next worker continues")


@pytest.mark.full
@each_api
def test_a_second_signal_interrupts_the_shutdown(cluster: LocalCluster, tmp_path: Path, attribute: str) -> None:
    start_order(cluster)
    with worker(tmp_path, f"{APPLICATION}:{attribute}", "--shutdown-timeout", "3600", ENDPOINTS=cluster.endpoints) as process:
        wait_until(lambda: steps(tmp_path), "the step begins")
        process.terminate()
        wait_until((tmp_path / "stopping").exists, "the worker is stopping")
        process.terminate()
        assert (130, ["started"]) == ended(process)


@pytest.mark.full
@each_api
def test_a_signal_ends_the_wait_for_the_cluster(cluster: LocalCluster, tmp_path: Path, attribute: str) -> None:
    cluster.kill(cluster.wait_leader())
    with worker(tmp_path, f"{APPLICATION}:{attribute}", ENDPOINTS=cluster.endpoints) as process:
        wait_until(lambda: "it will be retried" in (tmp_path / "errors").read_text(), "the first attempt fails")
        process.terminate()
        assert (0, ["stopped"]) == ended(process)


@pytest.mark.full
def test_a_signal_ends_the_import_of_the_application(tmp_path: Path) -> None:
    with worker(tmp_path, f"{APPLICATION}:aio", SLOW_IMPORT="1") as process:
        wait_until((tmp_path / "importing").exists, "the import begins")
        process.terminate()
        assert (0, ["stopped"]) == ended(process)


@pytest.mark.parametrize(
    ("target", "code", "message"),
    [
        ("shop", 2, "must be MODULE:ATTRIBUTE"),
        ("shop.py:coordinator", 2, "must be MODULE:ATTRIBUTE"),
        ("missing.sagas:coordinator", 2, "there is no module 'missing.sagas'"),
        ("json:coordinator", 2, "has no attribute 'coordinator'"),
        ("quorate.transactions:Coordinator", 2, "must be an instance of Coordinator"),
        ("broken_application:coordinator", 1, "No module named 'its_dependency'"),
    ],
)
def test_a_wrong_target_is_explained(
    target: str, code: int, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "broken_application.py").write_text("import its_dependency")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))

    assert code == run(["worker", target])
    assert message in capsys.readouterr().err


def test_the_defaults_are_those_of_run_sagas() -> None:
    parameters = inspect.signature(command).parameters
    assert (CONCURRENCY, SHUTDOWN_TIMEOUT_S) == (parameters["concurrency"].default, parameters["shutdown_timeout"].default)
