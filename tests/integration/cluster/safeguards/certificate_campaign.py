"""The TLS of a node, with real OpenSSL on the loopback, while its files change, days pass, callers come and it dials a peer.

The clock of the event loop is frozen, so no timeout ends anything. OpenSSL reads the real clock and the node that of the campaign, so a
certificate that has expired by the campaign's clock begins no handshake, unless it has expired by both.
"""

import asyncio
import socket
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.listening import Port
from quorate.cluster.security.tls.names import certificate_of
from quorate.cluster.security.tls.node import NodeTls
from quorate.cluster.wire.tcp import resolve
from quorate.errors import BadRequest
from tests.integration.cluster.safeguards.certificate_model import HOSTS, Connection, Files, Holder, Issued, Model
from tests.integration.cluster.safeguards.other_side import AUTHORITIES, OtherSide, certificate_and_key, unix_s
from tests.integration.cluster.security.manual_loop import ManualLoop
from tests.support.cluster.safeguards.campaign import Violation

STEP_COUNT = 40
LOOPBACK = ("127.0.0.1", 0)
NODE, NO_NODE, USE_TLS, HELLO = b"n", b"-", b"t", b"h"
OWN = [Holder(node="n1"), Holder(host=HOSTS["n1"])]
OTHERS = [
    Holder(node="n2"),
    Holder(host=HOSTS["n2"]),
    Holder(node="n3", host=HOSTS["n2"]),
    Holder(user="ada"),
    Holder(user="ada", host=HOSTS["n2"]),
    Holder(host="other.example"),
]


def certificates_decide(seed: int) -> None:
    with TemporaryDirectory() as directory, asyncio.Runner(loop_factory=ManualLoop) as runner:
        runner.run(_run(Random(f"{seed}/certificates"), Path(directory)))


async def _run(rng: Random, directory: Path) -> None:
    with ExitStack() as stack:
        campaign = _Campaign(rng, directory, stack)
        weights = {
            campaign.call: 8,
            campaign.call_slowly: 2,
            campaign.dial: 4,
            campaign.replace_one_file: 3,
            campaign.install_readable_key: 1,
            campaign.install_another_nodes_pair: 1,
            campaign.change_authorities: 3,
            campaign.renew: 2,
            campaign.check: 2,
            campaign.pass_a_day: 1,
        }
        for step in rng.choices(list(weights), list(weights.values()), k=STEP_COUNT):
            await step()
            await campaign.check_open_connections()


class _Answering(asyncio.Protocol):
    """The node's end: it answers each byte with whether it takes the other side for a node."""

    def __init__(self, tls: NodeTls, port: str, stack: ExitStack, greeting: bytes = b"") -> None:
        self._tls, self._port, self._stack, self._greeting = tls, port, stack, greeting

    def connection_made(self, transport):
        self._transport = transport
        self._stack.callback(transport.abort)
        transport.write(self._greeting)

    def data_received(self, data):
        self._transport.write(NODE if self._is_node() else NO_NODE)

    def _is_node(self) -> bool:
        if self._port == "client":
            return (shown := certificate_of(self._transport)) is not None and self._tls.is_node(shown)
        with suppress(BadRequest):
            self._tls.check_peer("n2", self._transport)
            return True
        return False


class _Campaign:
    def __init__(self, rng: Random, directory: Path, stack: ExitStack) -> None:
        self._rng, self._directory, self._stack = rng, directory, stack
        self._serials = count(1)
        self._open: dict[OtherSide, Connection] = {}
        self._paths = TlsFiles.in_directory(directory, "n1")
        own = Issued(next(self._serials), OWN[0], "first", 1)
        self._model = Model(Files(frozenset(["first", "second"]), own, own), is_required=rng.random() < 0.7)
        self._install(**self._model.on_disk._asdict())
        self._tls = NodeTls(
            "n1",
            self._paths,
            is_required=self._model.is_required,
            hosts_of=lambda node: [host for name, host in HOSTS.items() if node in (None, name)],
            trusts_hosts=lambda: True,
            unix_s=lambda: unix_s(self._model.day),
        )
        self._addresses = {port: self._listen(port) for port in ("peer", "client")}

    # Files and time

    async def replace_one_file(self) -> None:
        """Replaces the first or the second file of a new pair."""
        files = self._model.on_disk
        if files.certificate != files.key:
            newer = max(files.certificate, files.key)
            self._install(**{"key" if newer == files.certificate else "certificate": newer})
        else:
            issued = self._issue(OWN, ["first", "second"])
            self._install(**{self._rng.choice(["certificate", "key"]): issued})

    async def install_readable_key(self) -> None:
        self._install_pair(OWN, is_key_readable=True)

    async def install_another_nodes_pair(self) -> None:
        self._install_pair([Holder(node="n2", host=HOSTS["n1"])], is_key_readable=False)

    async def change_authorities(self) -> None:
        self._install(authorities=frozenset(self._rng.choice([["first"], ["second"], ["first", "second"], ["first", "second"]])))

    async def renew(self) -> None:
        self._install_pair(OWN, is_key_readable=False)

    async def check(self) -> None:
        """Runs the check that the node runs every second."""
        self._tls.check()
        self._model.read_files()
        if bool(self._tls.problem) == self._model.on_disk.are_usable():
            raise Violation(f"{'false' if self._tls.problem else 'no'} alarm: {self._model.on_disk} {self._tls.problem}")

    async def pass_a_day(self) -> None:
        model = self._model
        await self.check()
        model.day += 1
        await self.check()
        await self.check_open_connections()
        if min(model.in_use.certificate.last_day, model.on_disk.certificate.last_day, model.on_disk.key.last_day) < model.day:
            await self.renew()
            await self.check()

    # Connections

    async def call(self, *meanwhile) -> None:
        port, kind = self._rng.choice(["peer", "client"]), self._rng.choices(["plain", "anonymous", "certificate"], [1, 1, 6])[0]
        connection = self._model.begin(self._issue_to_other(OTHERS) if kind == "certificate" else None, is_encrypted=kind != "plain")
        caller, shown = self._own(socket.create_connection(self._addresses[port])), None
        if connection.is_encrypted:
            caller.use_tls(connection.other, self._directory, is_server=False)
            await caller.until_readable()
            for step in meanwhile:
                await step()
                await self.check_open_connections()
            shown = await caller.shake_hands()
        first = await caller.ask()
        answer = await caller.ask()  # the first may be read with the end of the handshake, before the node has registered the connection

        why = self._model.refusal_of_caller(connection, port)
        facts = f"at the {port} port, {connection}"
        if why and (answer or (kind == "plain" and first != USE_TLS)):
            raise Violation(f"served: {why}, {facts}")
        if not why:
            self._keep(caller, connection, shown, answer)
            if (answer == NODE) != self._model.takes_for_node(connection, port):
                raise Violation(f"{'' if answer == NODE else 'not '}accepted as a node: {connection.other} {facts}")

    async def call_slowly(self) -> None:
        """The files change during the handshake."""
        await self.call(self.change_authorities, self.renew, self.check)

    async def dial(self) -> None:
        is_encrypted = self._rng.random() < 0.85
        self._model.read_files()
        connection = self._model.begin(self._issue_to_other([OTHERS[0], *OTHERS]) if is_encrypted else None, is_encrypted=is_encrypted)
        loop, shown = asyncio.get_running_loop(), None
        with socket.create_server(LOOPBACK) as listening:
            listening.setblocking(False)
            greeting = partial(_Answering, self._tls, "peer", self._stack, HELLO)
            dialling = loop.create_task(self._tls.connect("n2", greeting, await resolve(*listening.getsockname())))
            dialled = self._own((await loop.sock_accept(listening))[0])
            if is_encrypted:
                dialled.use_tls(connection.other, self._directory, is_server=True)
                shown = await dialled.shake_hands()
            else:
                await dialled.until_readable()
                dialled.close()
            with suppress(BadRequest, OSError):
                await dialling
                if not is_encrypted:
                    dialled = self._own((await loop.sock_accept(listening))[0])
        received = await dialled.read()

        if not (why := self._model.refusal_of_dialled(connection)):
            self._keep(dialled, connection, shown, received)
        elif received:
            raise Violation(f"sent to an impostor: {why}, {connection}")

    async def check_open_connections(self) -> None:
        for other, connection in list(self._open.items()):
            why, is_open = self._model.why_ended(connection), bool(await other.ask())
            if is_open == bool(why):
                raise Violation(f"still open: {why}, {connection}" if why else f"closed without a reason: {connection}")
            if not is_open:
                del self._open[other]

    def _keep(self, other: OtherSide, connection: Connection, shown: int | None, received: bytes) -> None:
        """A connection that the model allows."""
        files = self._model.on_disk
        if not received:
            raise Violation(f"not served: {connection}, with {files}")
        if connection.is_encrypted and shown != connection.began_with.certificate.serial:
            which = "old certificate shown" if shown < connection.began_with.certificate.serial else "unusable files in use"
            raise Violation(f"{which}: certificate {shown} in {connection}, with {files}")
        self._open[other] = connection

    # Set-up

    def _listen(self, port: str) -> tuple[str, int]:
        served = Port(partial(_Answering, self._tls, port, self._stack), lambda _: "", USE_TLS, needs_certificate=port == "peer")
        listener = self._stack.enter_context(closing(self._tls.listen(served, [socket.create_server(LOOPBACK)])))
        return listener.sockets[0].getsockname()

    def _own(self, connected: socket.socket) -> OtherSide:
        return self._stack.enter_context(closing(OtherSide(connected)))

    def _issue(self, holders: list[Holder], authorities: list[str]) -> Issued:
        choice = self._rng.choice
        return Issued(next(self._serials), choice(holders), choice(authorities), self._model.day + choice([0, 1, 100]))

    def _issue_to_other(self, holders: list[Holder]) -> Issued:
        issued = self._issue(holders, ["first", "second", "first", "second", "foreign"])
        return issued._replace(last_day=-1) if self._rng.random() < 0.15 else issued

    def _install_pair(self, holders: list[Holder], *, is_key_readable: bool) -> None:
        issued = self._issue(holders, sorted(self._model.on_disk.authorities))
        self._install(certificate=issued, key=issued, is_key_readable=is_key_readable)

    def _install(self, **changes: object) -> None:
        files = self._model.on_disk = self._model.on_disk._replace(**changes)
        if "authorities" in changes:
            self._replace(self._paths.authority, "".join(AUTHORITIES[name] for name in sorted(files.authorities)), 0o644)
        if "certificate" in changes:
            self._replace(self._paths.certificate, certificate_and_key(files.certificate)[0], 0o644)
        if "key" in changes:
            self._replace(self._paths.key, certificate_and_key(files.key)[1], 0o644 if files.is_key_readable else 0o600)

    def _replace(self, path: Path, text: str, mode: int) -> None:
        """Earlier versions stay, so no inode is used again: the node sees each change, however coarse the times of files are."""
        version = self._directory / f"version-{next(self._serials)}"
        version.write_text(text)
        version.chmod(mode)
        path.unlink(missing_ok=True)
        path.symlink_to(version)
