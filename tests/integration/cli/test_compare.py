"""`quorate compare`: what it prints, writes and exits with."""

import json
from pathlib import Path

import pytest

from tests.support.cli.command import Command


@pytest.mark.full
def test_a_quick_run_prints_the_table_and_writes_page_and_figures(quorate: Command, tmp_path: Path) -> None:
    page, figures = tmp_path / "page.html", tmp_path / "figures.json"
    ran = quorate("compare", "--engines", "zab", "--quick", "--seeds", "1", "--workers", "1", "--html", page, "--json", figures)
    reported = json.loads(figures.read_text())

    assert 0 == ran.code, ran.err
    assert f"wrote {figures}\nwrote {page}\n" == ran.err
    assert ["messages", "for", "a", "single", "write", "6", "8"] in [line.split() for line in ran.out.splitlines()]
    assert "a follower 100,000 writes behind: --quick" in ran.out
    assert "raft did not run" in ran.out
    assert 6 == reported["rows"]["write.messages"]["engines"]["zab"]["median"]
    assert {"date", "machine", "Python", "commit", "timing", "simulated"} <= set(reported["facts"])
    assert "<title>zab - quorate compare</title>" in page.read_text()


def test_elections_are_compared_with_and_without_a_log(quorate: Command, tmp_path: Path) -> None:
    page, figures = tmp_path / "page.html", tmp_path / "figures.json"
    words = ("--engines", "raft,logship", "--seeds", "1", "--workers", "1", "--html", page, "--json", figures)
    ran = quorate("compare", "--elections", *words)
    reported = json.loads(figures.read_text())

    assert 0 == ran.code, ran.err
    assert ["bully", "chang-roberts", "hirschberg-sinclair", "raft"] == reported["engines"]
    assert [["logship", "an operator promotes its next leader"]] == [list(each.values()) for each in reported["not_measured"]]
    assert "two leaders at once (bully, chang-roberts, hirschberg-sinclair): yes" in ran.out
    assert "two leaders at once (raft): no" in ran.out
    # Each of the four survivors queries all higher nodes, including the dead one. All but the highest get replies. The winner notifies all.
    assert (4 + 3 + 2 + 1) + (3 + 2 + 1) + 4 == reported["rows"]["succession.messages.5"]["engines"]["bully"]["median"]
    assert "Time until all nodes agree on the next leader" in page.read_text()


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (("--engines", "raft,chain"), "unknown engine 'chain'; the engines are raft, zab, "),
        (("--engines", ","), "--engines must list at least one of raft, zab, "),
        (("--live-only", "--simulated-only"), "--live-only cannot be combined with --simulated-only or --quick"),
        (("--live-only", "--quick"), "--live-only cannot be combined with --simulated-only or --quick"),
        (("--elections", "--live-only"), "--elections runs in the simulator"),
        (("--quick", "--workload", "keys"), "--workload applies to live nodes"),
        (("--live-only", "--workload", "orders"), "unknown workload 'orders'; the available workloads are etcd, keys"),
        (("--quick", "--html", "nowhere/page.html"), "cannot write nowhere/page.html: specify a file in an existing directory"),
        (("--quick", "--json", "."), "cannot write .:"),
    ],
)
def test_invalid_options_are_reported_before_anything_is_measured(quorate: Command, words: tuple[str, ...], says: str) -> None:
    ran = quorate("compare", *words)

    assert 2 == ran.code
    assert says in ran.err
    assert "" == ran.out
