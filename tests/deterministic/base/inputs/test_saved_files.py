"""Scenario, history and token files mean the same however an editor saved them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from quorate import Credentials
from quorate.testkit.chaos.scenario_files import find
from quorate.testkit.checkers.histories.files import read

SCENARIO = """name: mine
doc: Zoë's
engine: zab
duration: 90
cluster: {settings: {log: {keep_mib: 1024}}}
schedule:
- {at: 1, for: 2, fault: kill n1}
"""
JSON = """{"quorate": "history", "version": 1}
{"type": "invoke", "process": 0, "f": "write", "value": "Zoë"}
{"type": "ok", "process": 0}
"""
EDN = '{:process 0, :type :invoke, :f :write, :value "Zoë"}\n{:process 0, :type :ok, :f :write, :value "Zoë"}\n'


@pytest.mark.parametrize(
    ("text", "reader"),
    [
        (SCENARIO, lambda path: find(str(path))),
        (JSON, lambda path: read(path).operations),
        (EDN, lambda path: read(path).operations),
        ("secret\n", lambda path: Credentials(authority="authority.pem", token_file=path).login()),
    ],
    ids=["scenario", "json", "edn", "token"],
)
def test_a_file_means_the_same_in_every_encoding(tmp_path: Path, text: str, reader: Callable[[Path], object]) -> None:
    path = tmp_path / "file"
    path.write_text(text, "utf-8")
    expected = reader(path)
    for encoding, line_end in (("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-32", "\n"), ("utf-8", "\r")):
        path.write_text(text, encoding, newline=line_end)
        assert expected == reader(path)


def test_a_scenario_may_have_units_and_any_letter_case(tmp_path: Path) -> None:
    typed = SCENARIO
    for plain, other in {
        "engine: zab": "Engine:\u00a0ZAB",
        "90": "1m30s",
        "1024": "1GiB",
        "for: 2": "for: 2 Seconds",
    }.items():
        typed = typed.replace(plain, other)
    (tmp_path / "plain").write_text(SCENARIO, "utf-8")
    (tmp_path / "typed").write_text(typed, "utf-8")

    assert find(str(tmp_path / "plain")) == find(str(tmp_path / "typed"))


def test_a_history_may_have_whole_numbers_with_a_point_and_any_letter_case(tmp_path: Path) -> None:
    (tmp_path / "plain").write_text(JSON, "utf-8")
    (tmp_path / "typed").write_text(JSON.replace(": 0", ": 0.0").replace('"ok"', '"OK"'), "utf-8")

    assert read(tmp_path / "plain").operations == read(tmp_path / "typed").operations


def test_a_scenario_may_have_tabs_between_values_and_an_unquoted_off(tmp_path: Path) -> None:
    plain = SCENARIO.replace("log: {keep_mib: 1024}", 'tls: {mode: "off"}')
    (tmp_path / "plain").write_text(plain, "utf-8")
    (tmp_path / "typed").write_text(plain.replace('"off"', "off").replace("engine: zab", "engine:\tzab\t"), "utf-8")

    assert find(str(tmp_path / "plain")) == find(str(tmp_path / "typed"))
