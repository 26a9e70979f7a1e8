"""Keeps the tests of this stage independent of the machine's name server and of each other's locks."""

import socket

import pytest

from quorate.retained_locks import innermost_use


@pytest.fixture(autouse=True)
def no_enclosing_locks() -> None:
    """A grant that an earlier test has kept would enclose this test's transactions."""
    innermost_use.set(None)


@pytest.fixture(autouse=True)
def only_localhost_resolves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Any other name fails at once, without a DNS query."""
    look_up = socket.getaddrinfo

    def getaddrinfo(host, port, family=0, type=0, proto=0, flags=0):
        return look_up(host, port, family, type, proto, flags if host == "localhost" else flags | socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
