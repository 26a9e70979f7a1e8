"""Certificates, their files and their expiry, tested over real connections."""

import asyncio
import gc
import select
import shutil
import socket
import ssl
import time
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from itertools import product

import pytest
import uvloop
from cryptography.hazmat.primitives import serialization

from quorate import BadRequest, Credentials, Unavailable, Uncertain
from quorate.cluster.client import probe
from quorate.cluster.config.settings import ConfigError
from quorate.cluster.node.security import check_start
from quorate.cluster.peers.dialing import say_hello
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.security.tls import authority
from quorate.cluster.security.tls.connecting import Connector
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.listening import HANDSHAKES_MAX, SLOT_S_MAX, Port, TlsListener
from quorate.cluster.security.tls.names import Certificate, certificate_of
from quorate.cluster.security.tls.node import FailedHandshakes, NodeTls
from quorate.cluster.wire.tcp import resolve
from quorate.protocols.core import Configuration
from quorate.testkit.chaos.observe import NodeConnection
from tests.integration.cluster.security.manual_loop import ManualLoop
from tests.support.cluster.node.single_node import alone, running
from tests.support.secured import secure_settings, secured
from tests.support.waiting import PATIENCE_S, until, wait_until

DAY = timedelta(days=1)


class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.data_received = transport.write


class Server:
    """The TLS endpoint of n1, with a clock that the test controls."""

    refusal = ""

    def __init__(self, path):
        self.path, self.now_s, self.failed, self.writers = path, time.time(), FailedHandshakes(), []
        authority.create(path, nodes={"n1": ["127.0.0.1"], "n2": ["127.0.0.1"]}, users=["ada"])
        self.tls = NodeTls("n1", TlsFiles.in_directory(path, "n1"), is_required=True, failed=self.failed, unix_s=lambda: self.now_s)
        self.listener = self.tls.listen(
            Port(Echo, lambda _: self.refusal, b"", needs_certificate=True), [socket.create_server(("127.0.0.1", 0))]
        )
        self.address = self.listener.sockets[0].getsockname()

    async def connect(self, name="ada", directory=None):
        files = TlsFiles.in_directory(directory or self.path, name)._replace(authority=self.path / "authority.pem")
        line = await asyncio.open_connection(*self.address, ssl=files.context(is_server=False))
        self.writers.append(line[1])
        await works(line)
        return line

    def install(self, directory, *names):
        for name in names:
            shutil.copy(directory / name, self.path / "new")
            (self.path / "new").replace(self.path / name)
        self.tls.check()


async def works(line):
    try:
        line[1].write(b"?")
        return b"?" == await line[0].read(1)
    except OSError:
        return False


@pytest.fixture
async def server(tmp_path):
    made = Server(tmp_path / "first")
    yield made
    made.listener.close()
    for writer in made.writers:
        writer.transport.abort()


@pytest.mark.parametrize(
    ("nodes", "users", "hosts", "expected"),
    [
        (["n1"], [], [], True),
        ([], [], ["one"], True),
        ([], [], ["two"], False),
        (["n2"], [], ["one"], False),
        (["n1"], ["ada"], ["one"], False),
    ],
)
def test_a_node_certificate_is_identified_by_its_uri_or_else_by_its_host(nodes, users, hosts, expected):
    assert expected == Certificate(nodes, users, hosts, "", "", 0).names_node("n1", ["One."])


def test_certificates_are_added_to_a_directory_and_none_is_overwritten(tmp_path):
    authority.create(tmp_path, nodes={"n1": ["::1"]})
    assert ["ada.pem", "ada.key"] == [path.name for path in authority.create(tmp_path, nodes={}, users=["ada"])]
    before = {path: path.read_bytes() for path in tmp_path.iterdir()}

    with pytest.raises(BadRequest, match=r"ada\.pem already exists"):
        authority.create(tmp_path, nodes={"n2": []}, users=["ada"])
    assert before == {path: path.read_bytes() for path in tmp_path.iterdir()}
    assert {0o600} == {path.stat().st_mode & 0o777 for path in tmp_path.glob("*.key")}


async def test_new_certificate_files_are_used_for_new_connections_once_they_match(server, tmp_path):
    authority.create(tmp_path, nodes={"n1": ["new.example"]}, signed_by=server.path)
    server.install(tmp_path, "n1.pem")
    between, problem = await server.connect(), server.tls.problem
    server.install(tmp_path, "n1.key")
    after = await server.connect()

    assert ("key values mismatch" in problem, "") == (True, server.tls.problem)
    assert [("127.0.0.1",), ("new.example",)] == [certificate_of(writer.transport).hosts for _, writer in (between, after)]
    assert await works(between)


async def test_a_ca_is_rotated_in_three_steps_and_connections_of_the_old_ca_are_closed(server, tmp_path):
    authority.create(tmp_path, nodes={"n1": []}, users=["ada"])
    assert not await works(await server.connect(directory=tmp_path))
    both = server.path / "authority.pem"
    both.write_text(both.read_text() + (tmp_path / "authority.pem").read_text())
    old, new = await server.connect(), await server.connect(directory=tmp_path)
    server.install(tmp_path, "n1.pem", "n1.key")
    assert await works(old)
    server.install(tmp_path, "authority.pem")

    assert [False, True, False] == [await works(line) for line in (old, new, await server.connect())]


async def test_a_connection_closes_when_its_certificate_expires(server):
    authority.create(server.path, nodes={}, users=["brief"], life=DAY)
    lines = await server.connect("brief"), await server.connect()
    assert [True, True] == [await works(line) for line in lines]
    server.now_s += 2 * DAY.total_seconds()
    server.tls.check()

    assert [False, True] == [await works(line) for line in lines]


@pytest.mark.parametrize("change", ["authority", "certificate"])
async def test_a_connection_ends_with_its_first_files_if_they_change_during_its_handshake(server, tmp_path, monkeypatch, change):
    monkeypatch.setattr("quorate.cluster.security.tls.listening.HANDSHAKE_TIMEOUT_S", PATIENCE_S)
    authority.create(tmp_path / "brief", nodes={"n1": []}, life=DAY, signed_by=server.path)
    server.install(tmp_path / "brief", "n1.pem", "n1.key")
    authority.create(tmp_path / "next", nodes={"n1": []}, signed_by=server.path if change == "certificate" else None)
    context = TlsFiles.in_directory(server.path, "ada").context(is_server=False)
    with context.wrap_socket(socket.create_connection(server.address), do_handshake_on_connect=False) as caller:
        caller.setblocking(False)
        with suppress(ssl.SSLWantReadError):
            caller.do_handshake()
        await until(lambda: select.select([caller], [], [], 0)[0])
        server.install(tmp_path / "next", *(path.name for path in (tmp_path / "next").iterdir()))
        caller.settimeout(PATIENCE_S)
        caller.do_handshake()
        await until(lambda: not server.listener.pending_count)
        server.now_s += 2 * DAY.total_seconds() if change == "certificate" else 0
        server.tls.check()

        with suppress(ConnectionError, ssl.SSLEOFError):
            caller.send(b"?")
            assert b"" == await asyncio.to_thread(caller.recv, 1)


@pytest.mark.parametrize("make_loop", [uvloop.new_event_loop, asyncio.SelectorEventLoop])
def test_data_that_arrives_with_the_end_of_a_handshake_is_not_read_if_the_authority_was_removed(tmp_path, monkeypatch, make_loop):
    monkeypatch.setattr("quorate.cluster.security.tls.listening.HANDSHAKE_TIMEOUT_S", PATIENCE_S)
    served = []
    monkeypatch.setattr(Echo, "connection_made", lambda _, transport: served.append("connection"))
    monkeypatch.setattr(Echo, "data_received", lambda _, data: served.append(data))

    async def call():
        server = Server(tmp_path / "first")
        authority.create(tmp_path / "next", nodes={"n1": []})
        context = TlsFiles.in_directory(server.path, "ada").context(is_server=False)
        connected = socket.create_connection(server.address)
        with closing(server.listener), context.wrap_socket(connected, do_handshake_on_connect=False) as caller:
            caller.setblocking(False)
            with suppress(ssl.SSLWantReadError):
                caller.do_handshake()
            await until(lambda: select.select([caller], [], [], 0)[0])
            server.install(tmp_path / "next", *(path.name for path in (tmp_path / "next").iterdir()))
            caller.settimeout(PATIENCE_S)
            caller.do_handshake()
            caller.send(b"?")  # the event loop has not run since the last message of the handshake
            await until(lambda: not server.listener.pending_count)

    with asyncio.Runner(loop_factory=make_loop) as runner:
        runner.run(call())

    assert [] == served


async def test_nothing_is_sent_to_a_node_whose_authority_was_removed_during_the_handshake(server, tmp_path):
    shutil.copytree(server.path, tmp_path / "own")
    n2 = NodeTls("n2", TlsFiles.in_directory(tmp_path / "own", "n2"), is_required=True, hosts_of=lambda node: ["127.0.0.1"])
    authority.create(tmp_path / "next", nodes={"n2": ["127.0.0.1"]})
    addresses, made = await resolve(*server.address), []
    connecting = asyncio.create_task(n2.connect("n1", lambda: made.append(Echo()) or made[-1], addresses))
    await asyncio.sleep(0)  # it has chosen its SSL context
    for path in (tmp_path / "next").iterdir():
        path.replace(tmp_path / "own" / path.name)
    n2.check()

    with pytest.raises(BadRequest, match="was removed from this node's trusted CAs during the handshake"):
        await connecting
    assert [] == made


async def silent_callers(server):
    """One has sent nothing; the others have begun a handshake."""
    silent = [await asyncio.open_connection(*server.address) for _ in range(HANDSHAKES_MAX + 1)]
    for _, writer in silent[1:]:
        writer.write(b"\x16")
    server.writers += [writer for _, writer in silent]
    return silent


async def test_silent_callers_are_counted_and_block_nobody(server, monkeypatch):
    monkeypatch.setattr("quorate.cluster.security.tls.listening.HANDSHAKE_TIMEOUT_S", 10 * PATIENCE_S)
    silent = await silent_callers(server)
    await until(lambda: len(silent) == server.listener.pending_count)

    assert await works(await asyncio.wait_for(server.connect(), PATIENCE_S))
    assert 0 == server.failed.count


async def test_silent_callers_are_closed_and_count_as_failed(server, monkeypatch):
    monkeypatch.setattr("quorate.cluster.security.tls.listening.HANDSHAKE_TIMEOUT_S", 0.05)
    silent = await silent_callers(server)
    await until(lambda: (0, len(silent)) == (server.listener.pending_count, server.failed.count))

    assert not any([await works(line) for line in silent])


def test_concurrent_handshakes_are_limited_and_the_next_starts_when_one_ends_or_is_slow(tmp_path):
    authority.create(tmp_path, nodes={"n1": ["127.0.0.1"]})
    context, begun = TlsFiles.in_directory(tmp_path, "n1").context(is_server=True), []
    listening = socket.create_server(("127.0.0.1", 0))
    address = listening.getsockname()

    def begin():
        begun.append(context)
        return context

    async def expect_begun(count):
        """A caller without TLS does not queue: once it has an answer, the listener has looked at all who came before it."""
        await asyncio.to_thread(wait_until, lambda: len(begun) >= count)  # The timers of this event loop do not run.
        line = await asyncio.open_connection(*address)
        with closing(line[1]):
            assert await works(line)
        assert count == len(begun)

    async def let_a_crowd_in():
        listener = TlsListener(Port(Echo, lambda _: ""), [listening], context=begin, on_connected=pytest.fail, on_failed=lambda *_: None)
        with closing(listener), ExitStack() as stack:
            crowd = [stack.enter_context(socket.create_connection(address)) for _ in range(40)]
            for caller in crowd:
                caller.send(b"\x16")  # a handshake begins, and waits for the rest
            await expect_begun(HANDSHAKES_MAX)
            crowd[0].close()
            await expect_begun(HANDSHAKES_MAX + 1)
            asyncio.get_running_loop().now_s += SLOT_S_MAX
            await expect_begun(2 * HANDSHAKES_MAX + 1)

    with asyncio.Runner(loop_factory=ManualLoop) as runner:
        runner.run(let_a_crowd_in())


@pytest.mark.full
@pytest.mark.parametrize("make_loop", [uvloop.new_event_loop, asyncio.SelectorEventLoop])
def test_slow_callers_that_all_answer_at_once_are_admitted_a_few_at_a_time_and_then_served(tmp_path, monkeypatch, make_loop):
    monkeypatch.setattr("quorate.cluster.security.tls.listening.HANDSHAKE_TIMEOUT_S", PATIENCE_S)
    authority.create(tmp_path, nodes={"n1": ["127.0.0.1"]})
    accepting, dialling = (TlsFiles.in_directory(tmp_path, "n1").context(is_server=is_server) for is_server in (True, False))
    listening, served = socket.create_server(("127.0.0.1", 0)), []

    def begin():
        caller = dialling.wrap_socket(socket.create_connection(listening.getsockname()), do_handshake_on_connect=False)
        caller.setblocking(False)
        with suppress(ssl.SSLWantReadError):
            caller.do_handshake()
        return caller

    def all_have_an_answer(crowd):
        return len(crowd) == len(select.select(crowd, [], [], 0)[0])

    async def let_a_crowd_in():
        port = Port(Echo, lambda _: "")
        listener = TlsListener(port, [listening], context=lambda: accepting, on_connected=served.append, on_failed=pytest.fail)
        with closing(listener), ExitStack() as stack:
            crowd = [stack.enter_context(begin()) for _ in range(8 * HANDSHAKES_MAX)]
            await until(lambda: all_have_an_answer(crowd))
            for caller in crowd:
                caller.do_handshake()
            async with asyncio.timeout(PATIENCE_S):
                while (before := len(served)) < len(crowd):  # The bound holds for each single turn of the event loop.
                    await asyncio.sleep(0)
                    assert len(served) - before <= 2 * HANDSHAKES_MAX
            for caller, transport in zip(crowd, served):
                stack.callback(transport.abort)
                caller.send(b"?")
            await until(lambda: all_have_an_answer(crowd))
            assert {b"?"} == {caller.recv(1) for caller in crowd}

    with asyncio.Runner(loop_factory=make_loop) as runner:
        runner.run(let_a_crowd_in())


async def test_nothing_is_sent_to_a_node_other_than_the_expected_one(server):
    n2 = NodeTls("n2", TlsFiles.in_directory(server.path, "n2"), is_required=False, hosts_of=lambda node: ["127.0.0.1"])

    with pytest.raises(BadRequest, match="presented a certificate for node n1, but the client expected a certificate for n3"):
        await n2.connect("n3", pytest.fail, await resolve(*server.address))


class CertificateDialer:
    """Dials a peer with any certificate."""

    def __init__(self, files):
        self._connector = Connector(files.context(is_server=False), ["127.0.0.1"])

    def connect(self, peer, *rest):
        return self._connector.connect(*rest)


@pytest.mark.full
async def test_a_hello_requires_the_certificate_of_that_node(tmp_path):
    async with secured(tmp_path) as n1:
        authority.create(n1.directory, nodes={"n2": [], "n3": ["127.0.0.1"]})

        async def hello_as_n2(name):
            identity = PeerIdentity("one", "n2", "disk", 1, n1.node.config.peer_address, Configuration, engine="raft")
            identity.tls = name and CertificateDialer(TlsFiles.in_directory(n1.directory, name))
            (await say_hello(identity, "n1", n1.node.config.peer_address))[0].abort("done")

        await hello_as_n2("n2")
        for name, why in (
            ("n3", "presented a certificate for node n3"),
            ("ada", "presented a certificate for user ada"),
            (None, "requires TLS"),
        ):
            with pytest.raises(BadRequest, match=why):
                await hello_as_n2(name)


async def test_a_tls_client_at_a_plaintext_node_gets_the_cause_and_is_counted(tmp_path):
    credentials = Credentials(authority=secure_settings(tmp_path / "certificates")["tls"]["authority"])
    async with running(config := alone(tmp_path)) as n1:
        with pytest.raises(Unavailable, match=r'may have tls\.mode = "off"'):
            await asyncio.to_thread(probe.status, config.client_address, credentials=credentials, timeout_s=PATIENCE_S)

        await until(lambda: [1] == [sample.value for sample in n1.node.samples() if "handshakes_failed" in sample.name])


@pytest.mark.parametrize(
    ("files", "why"),
    [
        ({"key": "ada.key"}, "key values mismatch"),
        ({"key": "readable.key"}, "is world-readable"),
        ({"key": "absent.key"}, "No such file"),
        ({"authority": "n1.key"}, "cannot be used as a CA certificate"),
        ({"certificate": "ada.pem", "key": "ada.key"}, "would reject .* purpose"),
        ({"certificate": "n2.pem", "key": "n2.key"}, "is a certificate for node n2"),
        ({"certificate": "ended.pem", "key": "ended.key"}, "has expired"),
    ],
)
def test_unusable_tls_files_prevent_startup(tmp_path, files, why):
    settings = secure_settings(directory := tmp_path / "certificates")
    authority.create(directory, nodes={"n2": ["127.0.0.1"]})
    authority.create(directory, nodes={"ended": []}, life=-timedelta(minutes=1))
    shutil.copy(directory / "n1.key", directory / "readable.key").chmod(0o644)
    settings["tls"] |= {name: directory / file for name, file in files.items()}

    with pytest.raises(ConfigError, match=why):
        check_start(alone(tmp_path, **settings))


def test_a_handshake_that_is_cancelled_at_any_moment_leaves_no_traceback(tmp_path):
    async def cancel_at_each_turn():
        asyncio.get_running_loop().set_exception_handler(lambda _, context: logged.append(context["message"]))
        server = Server(tmp_path)
        connector, addresses = (
            Connector(TlsFiles.in_directory(tmp_path, "ada").context(is_server=False), ["n1"]),
            await resolve(*server.address),
        )
        for server.refusal, turns in product(("too many", ""), range(1, 30)):
            connecting = asyncio.create_task(connector.connect(Echo, addresses))
            for _ in range(turns):
                await asyncio.sleep(0)
            if not connecting.cancel() and not connecting.exception():
                connecting.result()[0].abort()
            await asyncio.wait([connecting])
            await until(lambda: not server.listener.pending_count)
        del connecting
        await asyncio.sleep(0)
        gc.collect()
        server.listener.close()

    logged = []
    uvloop.run(cancel_at_each_turn())

    assert [] == logged


@pytest.mark.full
async def test_a_client_that_is_closed_does_not_wait_for_a_paused_node(tmp_path):
    async with secured(tmp_path) as n1:
        others = set(n1.node.ports.connections)
        client = await n1.client(n1.credentials("ada"))
        [served] = set(n1.node.ports.connections) - others
        served.transport.pause_reading()
        asking = asyncio.create_task(client.call("ping"))
        await asyncio.sleep(0)

        await client.close()

        await until(asking.done)
        assert isinstance(asking.exception(), Uncertain)


async def test_a_chaos_run_observes_a_node_over_tls(tmp_path):
    async with secured(tmp_path) as n1:
        with closing(NodeConnection(n1.address, n1.credentials("ada"))) as observing:
            assert "n1" == (await observing.ask("status", within_ms=round(PATIENCE_S * 1000)))["node"]


def test_a_key_with_a_passphrase_is_refused_without_a_prompt(tmp_path):
    secure_settings(tmp_path / "certificates")
    files = TlsFiles.in_directory(tmp_path / "certificates", "n1")
    key, encryption = serialization.load_pem_private_key(files.key.read_bytes(), None), serialization.BestAvailableEncryption(b"secret")
    files.key.write_bytes(key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption))

    with pytest.raises(BadRequest, match="has a passphrase"):
        files.context(is_server=True)
