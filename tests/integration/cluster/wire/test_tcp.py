"""A hanging DNS lookup blocks no other lookup, and a name with several addresses works if one of them does."""

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from textwrap import dedent
from typing import cast

import pytest

from quorate.cluster.wire import tcp
from quorate.cluster.wire.tcp import (
    Address,
    NotResolved,
    connect,
    connect_blocking,
    hosts_to_listen_on,
    join_address,
    resolve,
    split_address,
)
from tests.support.ports import reserved_port
from tests.support.waiting import PATIENCE_S, doubling, until

SILENT = "silent.test"


class NameServer:
    """Answers for every name but one, whose lookup hangs until `answer`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.answer = threading.Event()
        self.asked: list[str] = []
        real = socket.getaddrinfo

        def getaddrinfo(host: str, port: int, *, type: int, flags: int = 0) -> object:
            if flags & socket.AI_NUMERICHOST or host != SILENT:
                return real(host, port, type=type, flags=flags)
            self.asked.append(host)
            self.answer.wait()
            return real("127.0.0.1", port, type=type)

        monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Iterator[NameServer]:
    made = NameServer(monkeypatch)
    yield made
    made.answer.set()
    for thread in look_ups():
        thread.join()


def look_ups() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == f"lookup of {SILENT}"]


@contextmanager
def silent(host: str, port: int) -> Iterator[None]:
    """An address that answers no connection: its queue is full, so that the kernel drops what else arrives."""
    with closing(socket.socket()) as listener, closing(socket.socket()) as first, closing(socket.socket()) as second:
        listener.bind((host, port))
        listener.listen(0)
        first.connect(listener.getsockname())
        second.setblocking(False)
        second.connect_ex(listener.getsockname())
        yield


@pytest.fixture
def silent_port() -> Iterator[int]:
    with silent("127.0.0.1", port := reserved_port()):
        yield port


def listening() -> socket.socket:
    return socket.create_server(("127.0.0.1", 0))


def address(port: int) -> Address:
    return cast(Address, socket.getaddrinfo("127.0.0.1", port, type=socket.SOCK_STREAM)[0])


async def test_a_hanging_lookup_does_not_block_others(names: NameServer) -> None:
    """More lookups hang than asyncio has resolver threads."""
    waiting = [asyncio.ensure_future(resolve(SILENT, port)) for port in range(1, 100)]
    await asyncio.sleep(0)
    found = await resolve("localhost", 7001)

    assert 7001 == found[0][4][1]
    assert not any(one.done() for one in waiting)
    await until(lambda: names.asked)
    assert [SILENT] == names.asked, "concurrent callers share one lookup"

    names.answer.set()
    assert [("127.0.0.1", port) for port in range(1, 100)] == [(await one)[0][4] for one in waiting]


async def test_a_slow_lookup_times_out_and_the_next_one_starts_afresh(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "LOOKUP_S_MAX", 0.0)  # With a longer limit, the next request could still join the same lookup.
    for _ in range(3):
        with pytest.raises(NotResolved, match="the DNS server is not responding"):
            await resolve(SILENT, 1)

    await until(lambda: len(names.asked) >= 3)
    assert 3 == len(names.asked)


async def test_lookups_that_hang_are_bounded(names: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "LOOKUP_S_MAX", 0.0)
    monkeypatch.setattr(tcp, "LOOKUPS_MAX", 3)
    for _ in range(10):
        with pytest.raises(NotResolved):
            await resolve(SILENT, 1)

    assert 3 == len(look_ups())


async def test_an_unknown_name_is_reported_and_an_invalid_name_is_a_value_error() -> None:
    with pytest.raises(NotResolved):
        await resolve("no-such-host.invalid", 1)
    with pytest.raises(ValueError):
        await resolve("a" * 64 + ".test", 1)


def test_a_process_ends_while_the_name_server_is_silent() -> None:
    """With the threads that asyncio keeps for look-ups it would wait for the answer."""
    program = """
        import asyncio, socket, threading
        from quorate import QuorateError, connect

        real = socket.getaddrinfo
        def getaddrinfo(host, port, type=0, flags=0):
            if host == "silent.test" and not flags:
                threading.Event().wait()
            return real(host, port, type=type, flags=flags)
        socket.getaddrinfo = getaddrinfo

        async def main():
            try:
                await connect("silent.test:7001", timeout=0.1)
            except QuorateError as error:
                print(error)
        asyncio.run(main())
    """
    ended = subprocess.run([sys.executable, "-c", dedent(program)], capture_output=True, text=True, timeout=PATIENCE_S)

    assert (0, "") == (ended.returncode, ended.stderr)
    assert "no node can be reached" in ended.stdout and "check that the DNS server is responding" in ended.stdout


async def test_the_next_address_is_tried_while_the_first_is_silent(silent_port: int) -> None:
    with listening() as good:
        transport, _ = await connect(asyncio.Protocol, [address(silent_port), address(good.getsockname()[1])])

        assert good.getsockname() == transport.get_extra_info("peername")

        transport.close()


def test_without_an_event_loop_each_address_has_its_share_of_the_time(silent_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """The name has an address at which nobody answers, and one that is loopback."""
    real = socket.getaddrinfo

    def getaddrinfo(host: str, port: int, *rest: object, **more: int) -> object:
        if host != "two.test":
            return real(host, port, *rest, **more)  # type: ignore[arg-type]
        if more.get("flags", 0) & socket.AI_NUMERICHOST:
            raise socket.gaierror
        return real("127.0.0.2", port, type=socket.SOCK_STREAM) + real("127.0.0.1", port, type=socket.SOCK_STREAM)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    with socket.create_server(("127.0.0.1", port := reserved_port())) as good, silent("127.0.0.2", port):
        for timeout_s in doubling(0.2, "the second address is tried"):
            with suppress(TimeoutError, NotResolved), connect_blocking("two.test", port, timeout_s) as connected:
                assert good.getsockname() == connected.getpeername()
                break
    with pytest.raises(TimeoutError):
        connect_blocking("127.0.0.1", silent_port, 0.05)


async def test_a_link_local_address_keeps_its_interface() -> None:
    assert ["fe80::1%1"] == await hosts_to_listen_on("fe80::1%lo")


def test_splitting_and_joining_an_address_round_trips() -> None:
    for text in ("127.0.0.1:7001", "[::1]:7001", "n1.test:7001"):
        assert text == join_address(*split_address(text))
