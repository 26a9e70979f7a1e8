"""What scripts/quickstart suggests works in the environment that it creates, even if the paths contain spaces."""

from pathlib import Path

import pytest

from tests.support.documentation.newcomer import INSTALL_S, checkout, newcomer, run_and_keep_variables
from tests.support.documentation.pages import page
from tests.support.documentation.tours import Tour, exported, steps

__all__ = ["checkout", "newcomer"]

pytestmark = pytest.mark.timeout(2 * INSTALL_S)


@pytest.mark.parametrize("option", ["", "--keep"])
def test_the_suggested_commands_lead_to_the_lock_and_the_transaction_of_the_readme(option: str, newcomer: Tour, tmp_path: Path) -> None:
    (tmp_path / "Ada's files").mkdir()
    newcomer.environment["TMPDIR"] = str(tmp_path / "Ada's files")
    printed = newcomer.run(f"scripts/quickstart {option}", codes=[0])
    export, *starts, stop = [line for line in printed.splitlines() if line.startswith(("export ", "quorate "))]
    newcomer.folder = tmp_path

    run_and_keep_variables(newcomer, export)
    for command in starts:
        newcomer.environment |= exported(newcomer.run(command, codes=[0]))
    outputs = {}
    for step in steps(page("README.md")):
        if step.program:
            (tmp_path / step.command).write_text(step.program, "utf-8")
        elif not step.command.startswith("quorate "):
            outputs[step.command] = newcomer.run(step.command, codes=[0])

    assert outputs["python lock.py"].startswith("acquired")
    assert "committed" == outputs["python transfer.py"]
    assert "Stopped n1, n2, n3" in newcomer.run(stop, codes=[0])
