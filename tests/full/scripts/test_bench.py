"""A short run of scripts/bench measures live nodes."""

import json
import os
from pathlib import Path
from shutil import which

import pytest

from tests.support.bench import bench
from tests.support.etcd.servers import require

GO_CLIENT = Path("/usr/share/gocode/src/go.etcd.io/etcd/clientv3")


def test_a_short_run_writes_a_row_for_each_cell_and_finds_every_write_again(tmp_path: Path) -> None:
    file, data = tmp_path / "rows.json", tmp_path / "data"
    data.mkdir()
    ops = ["write", "separate-write", "read", "leader-read", "watch"]
    done = bench(
        "--quick",
        "--ops",
        ",".join(ops),
        "--in-flight",
        "16",
        "--watches",
        "16",
        "--secs",
        "1",
        "--rounds",
        "1",
        "--json",
        file,
        "--data",
        data,
    )
    assert done.returncode == 0, done.stderr
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    cells = {row["op"]: row for row in rows if row["op"] in ops}

    assert [("machine", "environment"), *(("quorate", op) for op in ops), ("quorate", "verify")] == [
        (row["system"], row["op"]) for row in rows
    ]
    for row in cells.values():
        assert ("quorate", 16, 0, 0) == (row["system"], row["in_flight"], row["round"], row["errors"])
        assert row["ops_per_s"] > 0
        assert 0 < row["p50_ms"] <= row["p99_ms"] <= row["max_ms"]
        assert {"leader", "follower1", "follower2", "client"} == set(row["cpu_cores"])
    assert min(cells["write"]["fsyncs_per_s"].values()) > 0
    assert 0 == rows[-1]["lost"]
    assert rows[-1]["acknowledged"] > rows[-1]["keys"] == 10_000
    assert [] == os.listdir(data)


@pytest.mark.skipif(not (which("go") and GO_CLIENT.exists()), reason="apt-get install golang-go golang-etcd-server-dev")
def test_the_go_client_measures_the_etcd_port_and_etcd_in_one_run(tmp_path: Path) -> None:
    require("etcd")
    file = tmp_path / "rows.json"
    systems = ("--only-peers", "--against", "etcd", "--etcd-api", "--clients", "native")
    done = bench("--quick", *systems, "--ops", "write,read", "--in-flight", "64", "--secs", "1", "--rounds", "1", "--json", file)
    assert done.returncode == 0, done.stderr
    rows = [json.loads(line) for line in file.read_text().splitlines()[1:]]

    assert [(op, system, 0) for op in ("write", "read") for system in ("etcd", "etcd-api")] == [
        (row["op"], row["system"], row["errors"]) for row in rows
    ]
    assert all(row["ops_per_s"] > 0 for row in rows)
    assert "Writes: Quorate's etcd port / etcd" in done.stdout
    assert "Linearizable reads: Quorate's etcd port / etcd" in done.stdout


@pytest.mark.timeout(900)  # The first run on a machine installs the other libraries.
def test_each_group_of_features_is_measured_beside_its_peer(tmp_path: Path) -> None:
    require("etcd")
    cases = [
        "transfer/saga-1",
        "threads/xa-1",
        "at/update",
        "mariadb/update",
        "outbox/relay-",
        "django",
        "saga/signal",
        "queue/put",
        "limit/new",
        "keys",
        "cli/help",
    ]
    done = bench("features", "--loads", ",".join(cases), "--rounds", "1", "--json", tmp_path / "rows.json", timeout_s=840)
    assert done.returncode == 0, done.stderr
    rows = [json.loads(line) for line in (tmp_path / "rows.json").read_text().splitlines()[1:]]

    for case in cases:
        assert {True, False} == {row["system"] == "quorate" for row in rows if row["op"].startswith(case) and row["ms"] > 0}
    assert "quorate / peer" in done.stdout


def test_every_default_transaction_workload_runs(tmp_path: Path) -> None:
    file = tmp_path / "rows.json"
    done = bench("--transactions", "--quick", "--in-flight", "2", "--secs", "1", "--rounds", "1", "--trials", "1", "--json", file)
    assert done.returncode == 0, done.stderr
    rows = [json.loads(line) for line in file.read_text().splitlines()]

    assert {"quorate", "memory", "one-put", "at"} <= {row["system"] for row in rows if row.get("ops_per_s")}


def test_sagas_take_turns_with_dbos_workflows_and_lose_no_money(tmp_path: Path) -> None:
    file, systems = tmp_path / "rows.json", ["saga", "dbos", "empty-saga", "empty-dbos"]
    words = "--quick", "--in-flight", "2", "--secs", "2", "--rounds", "2", "--json", file
    done = bench("--transactions", "--workloads", ",".join(systems), *words)
    assert done.returncode == 0, done.stderr
    _, *cells, check = [json.loads(line) for line in file.read_text().splitlines()]

    assert [*systems, *systems[1:], systems[0]] == [row["system"] for row in cells]
    assert min(row["ops_per_s"] for row in cells) > 0
    assert (0, 0) == (check["money_made_or_lost"], check["still_prepared"])


@pytest.mark.skipif(not (which("go") and GO_CLIENT.exists()), reason="apt-get install golang-go golang-etcd-server-dev")
@pytest.mark.timeout(660)  # The first run on a machine compiles etcd's client.
def test_the_production_load_runs_without_errors_on_etcd_and_on_the_etcd_port(tmp_path: Path) -> None:
    require("etcd")
    done = bench("--production", "--quick", "--secs", "1", "--rounds", "1", "--json", tmp_path / "rows.json", timeout_s=600)
    assert done.returncode == 0, done.stdout + done.stderr
    rows = [json.loads(line) for line in (tmp_path / "rows.json").read_text().splitlines()[1:]]

    ops, systems = ("cas", "get", "mix", "keep-alive", "follower-write", "idle"), ("etcd", "etcd-api", "etcd-api-lease")
    assert [(op, system) for op in ops for system in systems] == [(row["op"], row["system"]) for row in rows]
