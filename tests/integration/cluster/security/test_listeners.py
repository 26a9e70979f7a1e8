"""No listener serves other machines without protection, unless `insecure` is set. No test here binds an address beyond the loopback
interface: tests/full/cluster/test_open_ports.py does that in a network namespace.
"""

import base64
import re
from functools import partial

import pytest

from quorate import BadRequest, DnsServer, Gossip, InMemoryBackend, sync
from quorate.cluster.config.settings import ConfigError
from quorate.cluster.node.security import check_start
from quorate.cluster.storage.directory import DataDirectory
from quorate.testkit.proxy import serving
from tests.support.cluster.node.single_node import alone
from tests.support.paths import ROOT
from tests.support.secured import secure_settings

KEY = base64.b64encode(bytes(32)).decode()


def key_file(folder, *lines):
    path = folder / "gossip.keys"
    path.write_text("\n".join(lines))
    path.chmod(0o600)
    return path


def node(section, folder, address, *, insecure, **settings):
    DataDirectory.open(folder / "data", cluster="one", node="n1", engine="raft").close()  # This is not the first start.
    listener = {"services": {"etcd": {"listen": address}}} if section == "etcd" else {section: {"listen": address}}
    check_start(alone(folder, **listener, **settings, insecure=insecure))


def observing_node(folder, address, *, insecure):
    node("client", folder, address, insecure=insecure, **secure_settings(folder / "certificates", "observe"))


def proxy(line, folder, address, *, insecure):
    path = folder / "proxy.toml"
    line = line.format(address=address, host=address.rpartition(":")[0].strip("[]"))
    path.write_text(f'insecure = {str(insecure).lower()}\n{line}\n[nodes]\nn1.peer = "127.0.0.1:1"\nn2.peer = "127.0.0.1:2"\n')
    serving.load(path)


LISTENERS = {
    "client": partial(node, "client"),
    "client, observing": observing_node,
    "peer": partial(node, "peer"),
    "etcd": partial(node, "etcd"),
    "gossip": lambda folder, address, insecure: Gossip("a", listen=address, group="g", insecure=insecure),
    "gossip, synchronous": lambda folder, address, insecure: sync.Gossip("a", listen=address, group="g", insecure=insecure),
    "gossip, forwarded": lambda folder, address, insecure: Gossip("a", listen="[::1]:1", advertise=address, group="g", insecure=insecure),
    "gossip, partly encrypted": lambda folder, address, insecure: Gossip(
        "a", listen=address, group="g", key_file=key_file(folder, KEY, "plain"), insecure=insecure
    ),
    "DNS": lambda folder, address, insecure: DnsServer("internal", listen=address, on=InMemoryBackend(), insecure=insecure),
    "DNS, synchronous": lambda folder, address, insecure: sync.DnsServer("a", listen=address, on=sync.InMemoryBackend(), insecure=insecure),
    "proxy control": partial(proxy, 'control = "{address}"'),
    "proxy link": partial(proxy, 'links."n1>n2" = "{address}"'),
    "proxy default host": partial(proxy, 'host = "{host}"'),
}
MODULES = {
    "cluster/security/tls/node.py": "the ports of a node; HttpGuard checks the HTTP port",
    "primitives/discovery/dns/server.py": "DNS",
    "primitives/gossip/sockets.py": "gossip",
    "testkit/node_simulator/loop.py": "simulated",
    "testkit/playground/server.py": "always 127.0.0.1",
    "testkit/proxy/api/control.py": "proxy control",
    "testkit/proxy/calibration.py": "always 127.0.0.1",
    "testkit/proxy/listener.py": "proxy links, and the relays of Toxiproxy's API",
}
"""The modules that open listening sockets, and the listeners that they serve."""


@pytest.mark.parametrize("listener", LISTENERS)
async def test_a_listener_beyond_the_loopback_interface_requires_insecure(tmp_path, listener):
    configure = partial(LISTENERS[listener], tmp_path)
    for address in ("0.0.0.0:9", "[::]:9", "192.0.2.1:9"):
        with pytest.raises((BadRequest, ConfigError), match=r"would let other machines .* 127\.0\.0\.1, or .*insecure"):
            configure(address, insecure=False)
    configure("0.0.0.0:9", insecure=True)
    configure("127.0.0.1:9", insecure=False)


@pytest.mark.parametrize("section", ["client", "peer", "etcd"])
def test_a_node_with_tls_and_an_administrator_needs_neither_insecure_nor_users(tmp_path, section):
    node(section, tmp_path, "0.0.0.0:9", insecure=False, **secure_settings(tmp_path / "certificates"))


async def test_gossip_beyond_the_loopback_interface_requires_a_group(tmp_path):
    for protection in ({"key_file": key_file(tmp_path, KEY)}, {"insecure": True}):
        with pytest.raises(BadRequest, match="group is required"):
            Gossip("a", listen="192.0.2.1:9", **protection)
        Gossip("a", listen="192.0.2.1:9", group="shop", **protection)


async def test_a_reloaded_key_file_cannot_switch_off_the_encryption_of_gossip(tmp_path):
    keyring = Gossip("a", listen="192.0.2.1:9", group="shop", key_file=key_file(tmp_path, KEY))._keyring
    key_file(tmp_path, "plain", KEY)
    keyring.reload()

    assert b"secret" not in keyring.encrypt(b"secret")
    with pytest.raises(ValueError, match="not encrypted"):
        keyring.decrypt(b"forged")


def test_every_module_that_opens_a_listener_is_accounted_for():
    opens = re.compile(r"\b(create_server|start_server|create_datagram_endpoint|TCPSite|run_app|start_http_server)\(")
    packages = ("cli", "cluster", "integrations", "primitives", "testkit", "transactions")
    files = [path for package in packages for path in (ROOT / package).rglob("*.py")]

    assert sorted(MODULES) == sorted(path.relative_to(ROOT).as_posix() for path in files if opens.search(path.read_text()))
