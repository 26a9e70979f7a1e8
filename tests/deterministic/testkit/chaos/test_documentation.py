"""The faults and commands in the manual match the vocabulary."""

import re

import pytest

from quorate.testkit.chaos.faults.vocabulary import VERBS, check_nodes, parse
from tests.support.paths import ROOT

DOCUMENT = ROOT / "docs/reference/chaos-scenarios.md"
GUIDES = "".join((ROOT / f"docs/testing/{name}.md").read_text("utf-8") for name in ("chaos-runs", "fault-injection"))
PLACEHOLDERS = {"NODE": "n1", "TYPE": "Append", "N": "2"}
NAMES = ("n1", "n2", "n3")


def table() -> list[str]:
    """The faults of the table, as they are written there."""
    rows = re.findall(r"^\| (`.*?) \| ", DOCUMENT.read_text("utf-8").partition("\n## Faults\n")[2], re.MULTILINE)
    return [fault for row in rows for fault in re.findall(r"`(.+?)`", row)]


@pytest.mark.parametrize("text", table())
def test_every_documented_fault_parses(text: str) -> None:
    """Each fault must parse with and without the optional parts in brackets."""
    for output in (re.sub(r"\[.*?\]", "", text), re.sub(r"[\[\]]", "", text)):
        check_nodes(parse(" ".join(PLACEHOLDERS.get(word, word) for word in output.split())), NAMES)


def test_every_fault_is_documented() -> None:
    assert set(VERBS) == {text.split()[0] for text in table()}


@pytest.mark.parametrize("command", re.findall(r"^quorate chaos (.+?)(?:  +#.*)?$", GUIDES, re.MULTILINE))
def test_every_documented_command_parses(command: str) -> None:
    verb = command.split()[0]
    if verb in VERBS:
        check_nodes(parse(re.sub(r" --for \S+", "", command)), NAMES)
    else:
        assert verb in ("run", "scenarios", "report", "heal", "status", "events")
