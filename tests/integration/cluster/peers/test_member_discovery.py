"""Initial members that are found by DNS or in a file: whole nodes, and a name server of the test's own on loopback."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import dns.message
import dns.rdatatype
import dns.rrset
import pytest

from quorate import connect
from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.security.tls import authority
from quorate.cluster.wire.tcp import split_address
from tests.support.cluster.node.single_node import alone
from tests.support.waiting import PATIENCE_S, until

SERVICE = "_quorate._tcp.example.test"
TIMING = {"election_timeout_ms": 300, "heartbeat_ms": 50, "lease_ms": 100}


class NameServer(asyncio.DatagramProtocol):
    """An SRV record for each of `nodes`, under host names that differ from the node names."""

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:
        self.nodes: list[Node] = []
        self._transport = transport
        self.settings = {"dns": SERVICE, "server": f"127.0.0.1:{transport.get_extra_info('sockname')[1]}"}

    def datagram_received(self, data: bytes, sender: tuple[str, int]) -> None:
        response = dns.message.make_response(dns.message.from_wire(data))
        [question] = response.question
        services = [f"0 0 {split_address(node.config.peer_address)[1]} host{at}.example.test." for at, node in enumerate(self.nodes)]
        if records := {dns.rdatatype.SRV: services, dns.rdatatype.A: ["127.0.0.1"]}.get(question.rdtype):
            response.answer.append(dns.rrset.from_text_list(question.name, 0, "IN", question.rdtype, records))
        self._transport.sendto(response.to_wire(), sender)


@pytest.fixture
async def names() -> AsyncIterator[NameServer]:
    transport, server = await asyncio.get_running_loop().create_datagram_endpoint(NameServer, ("127.0.0.1", 0))
    yield server
    transport.close()


def settings(path: Path, name: str, **discover: object) -> NodeConfig:
    """Returns settings with new ports on each call, and with TLS if there are certificates."""
    files = {"certificate": path / f"{name}.pem", "key": path / f"{name}.key", "authority": path / "authority.pem"}
    tls = {"mode": "required", **files} if files["key"].exists() else {}
    return alone(path, tls=tls, node=name, data=str(path / name), members={}, discover=discover, timing=TIMING)


@asynccontextmanager
async def started(path: Path, count: int, **discover: object) -> AsyncIterator[list[Node]]:
    nodes = [Node(settings(path, f"n{number + 1}", **discover), Environment(on_hosting=lambda: None)) for number in range(count)]
    async with asyncio.TaskGroup() as tasks:
        for node in nodes:
            tasks.create_task(node.run())
        await asyncio.sleep(0)
        yield nodes
        for node in nodes:
            node.stop()


async def all_wait(nodes: list[Node], words: str) -> None:
    await until(lambda: all(words in node.ready()[1] or node.groups for node in nodes))
    assert not any(node.groups for node in nodes)


async def test_only_the_expected_number_of_nodes_forms_a_cluster(tmp_path: Path, names: NameServer) -> None:
    async with started(tmp_path, 4, **names.settings, expect=3) as nodes:
        n1, n2, n3, n4 = nodes
        await all_wait(nodes, "does not contain an answer")
        names.nodes = [n1, n2, n2]
        await all_wait(nodes, "lists n1, n2, but discover.expect is 3")
        names.nodes = nodes
        await all_wait(nodes, "lists n1, n2, n3, n4, but discover.expect is 3")
        names.nodes = [n3, n1, n2]
        await until(lambda: all(node.is_serving for node in names.nodes) and "quorate member add n4" in n4.ready()[1])

        async with connect(n1.config.client_address, timeout=PATIENCE_S) as client:
            members = [(member.number, member.client_address) for member in await client.members()]
        assert list(enumerate((node.config.client_address for node in (n1, n2, n3)), 1)) == members
        assert "" != n1.cluster_id == n2.cluster_id == n3.cluster_id


@pytest.mark.full
async def test_members_that_all_moved_find_each_other_by_dns_over_tls(tmp_path: Path, names: NameServer) -> None:
    authority.create(tmp_path, nodes={"n1": [], "n2": []})
    cluster_ids: set[str] = set()
    for _ in range(2):
        async with started(tmp_path, 2, **names.settings, expect=2) as names.nodes:
            await until(lambda: all(node.is_serving for node in names.nodes))
            cluster_ids |= {node.cluster_id for node in names.nodes}

    assert 1 == len(cluster_ids)


@pytest.mark.full
async def test_discovery_waits_until_the_file_is_complete(tmp_path: Path) -> None:
    file = tmp_path / "members.toml"
    async with started(tmp_path, 2, file=str(file), expect=2) as nodes:
        rows = [
            f'{node.name} = {{ number = {number}, peer = "{node.config.peer_address}", client = "{node.config.client_address}" }}\n'
            for number, node in enumerate(nodes, 1)
        ]
        await all_wait(nodes, "No such file")
        file.write_text(f"[members]\n{rows[0]}")
        await all_wait(nodes, "lists n1, but discover.expect is 2")
        file.write_text(f"[members]\n{rows[0]}{rows[1]}")

        await until(lambda: all(node.is_serving for node in nodes))


@pytest.mark.parametrize(
    ("discover", "words"),
    [
        ({"dns": SERVICE}, "discover.dns requires discover.expect"),
        ({"expect": 3}, "exactly one of discover.dns and discover.file"),
        ({"dns": SERVICE, "file": "f", "expect": 3}, "exactly one of discover.dns and discover.file"),
        ({"dns": SERVICE, "expect": 3, "server": "a-name:53"}, "IPv4 or IPv6 address"),
        ({"file": "f"}, "`discover` and `members` cannot both be set"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(tmp_path: Path, discover: dict[str, object], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        alone(tmp_path, discover=discover)
