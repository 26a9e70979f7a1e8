"""`quorate up --groups` takes names or a number, and reports an invalid value before it creates anything."""

from pathlib import Path

import pytest

from quorate.cli.cluster.local_settings import _groups
from quorate.cli.dispatch import run


def test_groups_are_given_by_name_or_by_number() -> None:
    assert {"orders": {}, "users": {}} == _groups("orders, users")
    assert ["g1", "g2", "g3"] == list(_groups("3"))


@pytest.mark.parametrize(
    ("groups", "words"), [("a/b", "groups.a/b"), ("default", "always exists"), ("x,,y", "a name must consist of 1 to 64")]
)
def test_an_invalid_group_name_creates_no_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str], groups: str, words: str) -> None:
    code = run(["up", "--detach", "--groups", groups, "--data", str(tmp_path / "cluster")])

    assert 0 != code
    assert words in capsys.readouterr().err
    assert not (tmp_path / "cluster").exists()
