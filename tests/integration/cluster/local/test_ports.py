"""An allocated port stays reserved even while nothing listens on it."""

import socket
from pathlib import Path

import pytest

from quorate.cluster.local import ports
from quorate.cluster.local.ports import NoFreePorts, free_ports

RANGE = range(21_000, 21_004)


@pytest.fixture(autouse=True)
def _few_ports_and_other_notes(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ports, "PORTS", RANGE)
    monkeypatch.setattr(ports, "_is_free", lambda port: True)
    monkeypatch.setattr(ports, "RESERVATIONS", tmp_path / "notes")


def owner(folder: Path, name: str) -> Path:
    made = folder / name
    made.touch()
    return made


def test_no_port_is_allocated_twice(tmp_path: Path) -> None:
    given = free_ports(2, owner(tmp_path, "one")) + free_ports(2, owner(tmp_path, "other"))

    assert list(RANGE) == sorted(given)


def test_a_released_port_is_allocated_again(tmp_path: Path) -> None:
    one = owner(tmp_path, "one")
    free_ports(4, one)
    one.unlink()

    assert list(RANGE) == sorted(free_ports(4, owner(tmp_path, "other")))


def test_port_exhaustion_is_reported_with_a_hint(tmp_path: Path) -> None:
    free_ports(3, owner(tmp_path, "one"))

    with pytest.raises(NoFreePorts, match=rf"could not find 2 free ports between 21000 and 21003; .*`ls -l {tmp_path}/notes` lists"):
        free_ports(2, owner(tmp_path, "other"))


def test_a_port_with_a_listener_is_not_free(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.undo()
    with socket.create_server(("127.0.0.1", 0)) as listening:
        assert not ports._is_free(listening.getsockname()[1])
