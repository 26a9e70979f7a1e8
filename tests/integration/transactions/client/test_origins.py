"""The service that is derived for a function is the same however its program is started, and differs between projects."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = "from quorate.transactions.client.origins import origin_of\ndef book(): ...\nprint(origin_of(book))\n"


@pytest.mark.parametrize(
    ("root", "file", "arguments", "expected"),
    [
        ("orders", "main.py", ["main.py"], "orders/main"),
        ("orders", "main.py", ["-c", "import main"], "orders/main"),
        ("billing/releases/20260102", "main.py", ["-m", "main"], "billing/main"),
        ("billing/src", "app/steps.py", ["-m", "app.steps"], "billing/app"),
        ("anywhere", "orders/__init__.py", ["-c", "import orders"], "orders"),
        ("anywhere", "orders/sagas/steps.py", ["-m", "orders.sagas.steps"], "orders"),
    ],
)
def test_the_origin_of_a_function(tmp_path: Path, root: str, file: str, arguments: list[str], expected: str) -> None:
    path = tmp_path / root / file
    path.parent.mkdir(parents=True)
    path.write_text(PROGRAM)

    assert expected == subprocess.check_output([sys.executable, *arguments], cwd=tmp_path / root, text=True).strip()
