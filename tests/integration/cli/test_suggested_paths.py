"""A path in a suggested command is quoted, so that a shell reads it as one word."""

import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from quorate.cluster.security.tls import authority
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.errors import BadRequest
from quorate.primitives.gossip.keyring import Keyring
from tests.support.documentation.tours import Tour, exported, tour

__all__ = ["tour"]

FOLDER = "Ada's $HOME files"
REFUSALS: dict[str, tuple[Callable[[Path], object], str]] = {
    "chmod o-r": (lambda folder: TlsFiles.in_directory(folder, "ada").context(is_server=False), "ada.key"),
    "chmod 600": (lambda folder: Keyring(folder / "ada.key"), "ada.key"),
    "--signed-by": (lambda folder: authority.create(folder, nodes={}, users=["ada"]), ""),
}
"""For the words that precede a path in an error's advice: what causes the error, and the file that the advice must name."""


@pytest.mark.parametrize("advice", REFUSALS)
def test_the_advice_of_an_error_quotes_its_path(advice: str, tmp_path: Path) -> None:
    folder = tmp_path / FOLDER
    authority.create(folder, nodes={}, users=["ada"])
    (folder / "ada.key").chmod(0o644)
    cause, name = REFUSALS[advice]

    with pytest.raises(BadRequest) as caught:
        cause(folder)

    [argument] = re.findall(f"{advice} ([^`]*)", caught.value.message)
    assert [str(folder / name)] == shlex.split(argument)


@pytest.mark.full
def test_the_commands_that_up_suggests_work_in_a_shell(tour: Tour) -> None:
    data = f"--data {shlex.quote(FOLDER)}"
    try:
        printed = tour.run(f"quorate up --detach --nodes 1 --tls {data}", codes=[0])
        [put] = re.findall("quorate put .*", printed)
        [export] = re.findall("export .*", printed)
        tour.run(put, codes=[0])

        assert FOLDER in exported(printed)["QUORATE_AUTHORITY"]
        assert "hello" == tour.run(f"{export} && quorate get greeting", codes=[0])
    finally:
        tour.run(f"quorate down {data}")
