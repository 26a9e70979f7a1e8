"""A command that needs a missing extra says how to install it, and does not report a bug."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cli.dispatch import run


@pytest.mark.parametrize("package", ["h2", "google", "google.protobuf"])
def test_a_missing_package_is_reported_with_the_command_that_installs_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, package: str
) -> None:
    monkeypatch.setitem(sys.modules, package, None)

    assert 2 == run(["up", "--detach", "--etcd", "--data", str(tmp_path / "cluster")])
    assert "pip install '.[etcd]'` in a checkout" in capsys.readouterr().err
    assert not (tmp_path / "cluster").exists()


@pytest.mark.extras
@pytest.mark.parametrize(
    ("package", "line"),
    [
        ("sqlalchemy", "compare --transactions"),
        ("sqlalchemy", "transactions doctor --database shop=env:SHOP"),
        ("sqlalchemy", "transactions outbox --database shop=env:SHOP"),
        ("sqlalchemy", "transactions work --database shop=env:SHOP --endpoints node.invalid:1"),
        ("sqlalchemy", "transactions run --mode saga --database shop=env:SHOP --do shop=x --cancel shop=x"),
        *((package, "transactions explain SELECT --database env:SHOP") for package in ("sqlalchemy", "sqlglot", "greenlet")),
    ],
)
def test_a_database_command_asks_for_the_transactions_extra(tmp_path: Path, package: str, line: str) -> None:
    program = f"import sys; sys.modules[{package!r}] = None; from quorate.cli.dispatch import run; sys.exit(run(sys.argv[1:]))"
    environment = os.environ | {"SHOP": "sqlite:///shop.db"}
    ran = subprocess.run([sys.executable, "-c", program, *line.split()], cwd=tmp_path, env=environment, capture_output=True, text=True)

    assert f"error: this command needs the package {package}; run `pip install '.[transactions]'` in a checkout of Quorate\n" == ran.stderr
    assert 2 == ran.returncode
