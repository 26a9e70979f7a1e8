"""scripts/bench: the result rows that other tools read, and the ledger that detects lost writes."""

import importlib
import re
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.support.bench import bench
from tests.support.paths import ROOT

# The harness lies beside the package, not in it.
sys.path.insert(0, str(ROOT / "scripts"))
ledger = importlib.import_module("benchmarks.load.ledger")
checkouts = importlib.import_module("benchmarks.checkouts")
chart = importlib.import_module("benchmarks.chart")
cluster = importlib.import_module("benchmarks.cluster")
processes = importlib.import_module("benchmarks.processes")
options = importlib.import_module("benchmarks.options")
results = importlib.import_module("benchmarks.results")
report = importlib.import_module("benchmarks.report")
comparison = importlib.import_module("benchmarks.local.comparison")
running = importlib.import_module("benchmarks.workloads.local")
page, requests = (importlib.import_module(f"benchmarks.workloads.{name}") for name in ("page", "requests"))
rounds = importlib.import_module("benchmarks.rounds")


@pytest.mark.full
def test_an_invalid_option_lists_the_accepted_values() -> None:
    done = bench("--against", "etcd,consul")

    assert 2 == done.returncode
    assert "must be one of etcd, zookeeper, redis, got 'consul'" in done.stderr


@pytest.mark.full
def test_an_unknown_engine_lists_the_known_ones() -> None:
    done = bench("--engines", "zab,chain")

    assert 2 == done.returncode
    assert "must be one of raft, zab, " in done.stderr
    assert "got 'chain'" in done.stderr


@pytest.mark.parametrize(
    ("words", "message"), [([str(ROOT / "docs")], "path of a Quorate checkout"), ([str(ROOT), "--transactions"], "cannot be combined")]
)
def test_a_baseline_that_cannot_be_measured_is_refused(words: list[str], message: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        options.parse(["--baseline", *words])

    assert message in capsys.readouterr().err


def test_a_checkout_runs_its_own_code_with_its_own_entry_points(tmp_path: Path) -> None:
    (tmp_path / "quorate").mkdir()
    (tmp_path / "quorate" / "__init__.py").write_text(
        "from importlib.metadata import entry_points\ndef main(): print(*entry_points(group='quorate.services').names)"
    )
    (tmp_path / "pyproject.toml").write_text(
        '[project]\nversion = "1"\nscripts.quorate = "quorate:main"\nentry-points."quorate.services".other = "quorate:Other"'
    )
    checkout = checkouts.Checkout(tmp_path, tmp_path)

    services = subprocess.check_output(checkout.quorate, env=checkout.environment, cwd=ROOT, text=True).split()

    assert "other" in services
    assert "keyvalue" not in services


def test_raft_always_runs_as_the_baseline() -> None:
    assert ["raft"] == options.parse(["--quick"]).engines
    assert ["raft", "zab", "kraft"] == options.parse(["--engines", "zab,kraft,raft"]).engines
    assert [] == options.parse(["--only-peers", "--against", "etcd"]).engines


@pytest.mark.parametrize(
    ("op", "system", "other", "title"),
    [
        ("write", "quorate-zab", "quorate", "engine / Raft"),
        ("read", "etcd-api", "etcd", "etcd port / etcd"),
        ("transactions", "durable", "dbos", "durable / dbos"),
    ],
)
def test_two_systems_are_compared_within_each_round(op, system, other, title, capsys) -> None:
    cells = [(other, 0, 100.0), (system, 0, 90.0), (other, 1, 1000.0), (system, 1, 720.0), (system, 2, 1.0)]
    shared = {"op": op, "in_flight": 64} | dict.fromkeys(("p50_ms", "p99_ms", "max_ms", "cpu_us_per_op"), 1.0)
    show = importlib.import_module("benchmarks.workloads.transactions").report if op == "transactions" else report.Report().print

    show([shared | {"system": name, "round": round_, "ops_per_s": rate} for name, round_, rate in cells])

    assert re.search(rf"{title}.*0\.81.*0\.72.*0\.90", capsys.readouterr().out, re.DOTALL)


def test_the_chart_draws_the_median_of_each_system_to_one_scale() -> None:
    cells = [("quorate", "write", 4000), ("quorate", "write", 9000), ("quorate", "write", 100), ("etcd", "write", 1000)]
    cells += [("baseline", "write", 7), ("zookeeper", "read", 2000), ("quorate", "lock", 8)]
    found = results.Results([{"system": system, "op": op, "in_flight": 64, "ops_per_s": rate} for system, op, rate in cells])
    picture = ElementTree.fromstring(chart.draw(found))
    bars = [(shape.get("class"), float(shape.get("width"))) for shape in picture if shape.get("class") in ("s0", "s1", "s2")]

    assert [("s0", 1), ("s1", 0.25), ("s2", 0.5)] == [(system, round(width / bars[0][1], 2)) for system, width in bars]
    assert {"Writes", "Linearizable reads", "64 in flight", "ZooKeeper", "4,000"} <= set(picture.itertext())
    with pytest.raises(ValueError, match="there is no result"):
        chart.draw(results.Results([]))


def test_watches_are_measured_at_their_own_counts() -> None:
    given = options.parse(["--ops", "separate-write,watch,failover", "--in-flight", "64"])

    assert [("separate-write", 64), ("watch", 1_000), ("watch", 10_000)] == requests.cells_of(given)


def test_the_ledger_accepts_only_writes_that_can_be_the_last_one() -> None:
    book = ledger.Ledger()
    book.settle([ledger.Write(1, b"old", 0.0, 1.0), ledger.Write(1, b"new", 2.0, 4.0), ledger.Write(1, b"beside", 1.5, 3.0)])

    assert book.explains(1, b"new")
    assert book.explains(1, b"beside")
    assert not book.explains(1, b"old")
    assert not book.explains(1, None)


def test_a_later_round_of_writes_replaces_what_was_possible_before() -> None:
    book = ledger.Ledger()
    book.settle([ledger.Write(1, b"first", 0.0, 1.0), ledger.Write(2, b"kept", 0.0, 1.0)])
    book.settle([ledger.Write(1, b"second", 5.0, 6.0)])

    assert not book.explains(1, b"first")
    assert book.explains(1, b"second")
    assert book.explains(2, b"kept")


def test_an_uncertain_write_stays_possible_and_a_refused_one_never_is() -> None:
    book = ledger.Ledger()
    book.settle([ledger.Write(1, b"maybe", 0.0, ledger.UNCERTAIN), ledger.Write(1, b"sure", 1.0, 2.0)])
    book.settle([ledger.Write(1, b"later", 3.0, 4.0), ledger.Write(1, b"never", 5.0, ledger.REFUSED)])

    assert book.explains(1, b"maybe")
    assert book.explains(1, b"later")
    assert not book.explains(1, b"sure")
    assert not book.explains(1, b"never")


def test_the_gap_of_a_failover_is_the_longest_pause_around_the_kill() -> None:
    before, after = [1.0, 5.0, 9.4, 10.0], [10.7 + n / 10 for n in range(93)]  # the pause from 5.0 on is not caused by the kill

    assert 700.0 == cluster.longest_gap_ms(before + after, killed_at=10.0, ended_at=20.0)


def test_writes_that_never_resume_are_a_gap_up_to_the_end() -> None:
    assert 9900.0 == cluster.longest_gap_ms([9.0, 9.5, 10.0, 10.1], killed_at=10.0, ended_at=20.0)


def test_a_load_that_wrote_nothing_before_the_kill_measures_nothing() -> None:
    with pytest.raises(processes.BenchError, match="before the leader was killed"):
        cluster.longest_gap_ms([10.1, 11.0], killed_at=10.0, ended_at=20.0)


async def test_a_contest_measures_each_library_in_each_round_and_reports_the_ratio(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def work(count: int) -> None:
        sum(range(10 * count))

    rows = await comparison.run_comparison(comparison.Comparison("sums", {"quorate": work, "theirs": work}), rounds=2)
    running.report(rows)

    assert [(0, "quorate"), (0, "theirs"), (1, "theirs"), (1, "quorate")] == [(row["round"], row["system"]) for row in rows]
    assert re.search(r"theirs +[\d,]+ \(.*\) +\d+\.\d\d ", capsys.readouterr().out)


def test_dbos_is_measured_only_on_request(capsys: pytest.CaptureFixture[str]) -> None:
    assert {"saga"} == {"saga", "dbos"} & set(options.parse(["--transactions"]).workloads)
    assert ["saga", "dbos"] == options.parse(["--transactions", "--workloads", "saga,dbos"]).workloads
    with pytest.raises(SystemExit):
        options.parse(["--workloads", "saga,dbos"])
    assert "--workloads cannot be combined with the workload requests" in capsys.readouterr().err


def test_the_chart_omits_a_round_in_which_a_system_was_stuck() -> None:
    rows = [{"op": "read", "system": "zookeeper", "in_flight": 1, "ops_per_s": rate} for rate in (0.0, 3_000.0, 0.0)]

    assert [{"zookeeper": 3_000.0}] == [bars.rates for bars in chart.groups(results.Results(rows))]


def test_the_production_table_compares_within_rounds_and_omits_the_cpu_time_of_the_client() -> None:
    shared = {"op": "get", "in_flight": 64, "p99_ms": 5, "errors": 1, "cpu_cores": {"leader": 0.4, "follower1": 0.2, "client": 1}}
    rates = {"etcd": (1000, 2000, 3000), "etcd-api": (2000, 1000, 6000)}
    rows = [shared | {"system": system, "ops_per_s": rate} for system in rates for rate in rates[system]]

    table = importlib.import_module("benchmarks.workloads.production").table(rows)

    assert "| get, 64 in flight | etcd-api | 2,000 | 2.00 | 300 | 0.50 | 5.0 | 3 |" == table.splitlines()[-1]


def test_the_production_load_refuses_options_that_it_would_ignore(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        options.parse(["--production", "--in-flight", "8"])
    assert "--in-flight cannot be combined with the workload production" in capsys.readouterr().err


def test_the_page_has_a_valid_command_for_every_workload() -> None:
    lines = [re.sub(r"\.\./\w+", ".", line).split() for _, line in page.commands() if line.startswith("scripts/bench")]
    used = {options.parse([str(ROOT) if word == "." else word for word in words[1:]]).workload for words in lines}

    assert options.WORKLOADS.keys() - {"page"} == used


def test_all_systems_run_a_load_before_the_next_and_the_first_system_changes() -> None:
    order = [f"{round_}{load}{system}" for round_, load, system in rounds.turns(1, "wr", "AB", warm_up=1)]

    assert ["-1wB", "-1wA", "-1rB", "-1rA", "0wA", "0wB", "0rA", "0rB"] == order
