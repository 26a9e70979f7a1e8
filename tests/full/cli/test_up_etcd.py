"""`quorate up --etcd` prints an etcdctl command that works, and the nodes keep their ports."""

import shlex
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.etcd.servers import Etcdctl
from tests.support.terminal import Terminal, succeeded


@pytest.fixture
def terminal(tmp_path: Path) -> Iterator[Terminal]:
    terminal = Terminal(tmp_path / "a cluster")
    try:
        yield terminal
    finally:
        terminal.clean_up()


def run_printed(command: str) -> str:
    program, endpoints, *words = shlex.split(command)
    assert "etcdctl" == program
    return Etcdctl(endpoints.removeprefix("--endpoints="))(*words)


@pytest.mark.parametrize("flags", [(), ("--tls",)], ids=["plain", "tls"])
def test_the_printed_command_writes_a_key_that_the_native_client_reads(terminal: Terminal, flags: tuple[str, ...]) -> None:
    up = succeeded(terminal.up("--etcd", *flags))
    [command] = [line.partition(": ")[2] for line in up.out.splitlines() if line.startswith("Try them with etcdctl")]

    assert "OK\n" == run_printed(command)
    assert "hello" == succeeded(terminal("get", "greeting")).out.strip()


def test_an_existing_cluster_gets_ports_while_it_is_stopped_and_keeps_them(terminal: Terminal) -> None:
    assert terminal.json("up", "--detach", "--nodes", "1")["etcd_endpoints"] is None
    succeeded(terminal("put", "greeting", "hello"))
    refused = terminal("up", "--detach", "--etcd")
    assert (2, True) == (refused.code, "first stop the cluster" in refused.err)
    succeeded(terminal("down"))

    first = terminal.json("up", "--detach", "--etcd")
    assert first["etcd_endpoints"] == terminal.json("up", "--detach", "--etcd")["etcd_endpoints"]
    succeeded(terminal("down"))
    resumed = terminal.json("up", "--detach")

    assert first["etcd_endpoints"] == resumed["etcd_endpoints"] == f"http://{LocalCluster.open(terminal.directory).etcd_address('n1')}"
    assert "hello\n" == run_printed(f"{resumed['etcdctl']} get greeting --print-value-only")


def test_a_node_that_is_added_later_serves_the_api_too(terminal: Terminal) -> None:
    succeeded(terminal.up("--etcd", "--nodes", "1"))
    succeeded(terminal("start", "--new"))
    cluster = LocalCluster.open(terminal.directory)
    cluster.wait_ready("n2")

    assert "OK\n" == Etcdctl(cluster.etcd_address("n2"))("put", "greeting", "hello")
