"""Many callers at a port with real OpenSSL. They are prompt, slow, stalled in the handshake, or silent from the start.

Only the campaign advances the clock. The event loop runs only once what a caller has sent is in the listener's socket, so what happens in
each of its iterations does not depend on the speed of the machine.
"""

import asyncio
import fcntl
import socket
import ssl
import termios
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from quorate.cluster.security.tls import authority
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.security.tls.listening import Port, TlsListener
from tests.integration.cluster.security.manual_loop import ManualLoop
from tests.support.cluster.safeguards.campaign import Violation
from tests.support.waiting import PATIENCE_S, wait_until

AT_ONCE, SLOT_MS, SILENT_MS = 4, 50, 2_000
"""The promises, stated apart from the product's constants."""
SERVED_MS_MAX = 2 * SLOT_MS
"""The longest time from a caller's answer until it is served."""
CALLER_COUNT = 28
KINDS = {"prompt": 2, "slow": 6, "stalled": 1, "silent": 1}
QUIET_ITERATIONS = 16
"""Twice as many as the listener needs from any event to its effect."""


def a_crowd_is_paced(seed: int) -> None:
    with TemporaryDirectory() as directory, asyncio.Runner(loop_factory=ManualLoop) as runner:
        authority.create(Path(directory), nodes={"n1": []})
        runner.run(_run(Random(f"{seed}/crowd"), TlsFiles.in_directory(Path(directory), "n1")))


async def _run(rng: Random, files: TlsFiles) -> None:
    arrivals = [(rng.randrange(100), kind) for kind in rng.choices(list(KINDS), list(KINDS.values()), k=CALLER_COUNT)]
    wave_ms = rng.randrange(200, 500)
    with ExitStack() as stack:
        crowd = _Crowd(files, stack)
        while len(crowd.callers) < CALLER_COUNT or not all(caller.is_done for caller in crowd.callers):
            for kind in [kind for at_ms, kind in arrivals if at_ms == crowd.now_ms]:
                await crowd.arrive(kind)
            is_wave = crowd.now_ms > 0 and crowd.now_ms % wave_ms == 0
            crowd.answer(["prompt", "slow"] if is_wave else ["prompt"])
            await crowd.settle()
            crowd.judge()
            is_busy = len(crowd.callers) < CALLER_COUNT or any(each.kind in ("prompt", "slow") for each in crowd.unfinished())
            await crowd.advance(1 if is_busy and not is_wave else SLOT_MS)  # after a wave the loop is late: its timers are due together


@dataclass
class _Caller:
    kind: str
    connected: socket.socket = field(repr=False)
    descriptor: int = field(repr=False)
    """The file descriptor of the listener's end."""
    arrived_ms: int
    begun_ms: int | None = None
    answered_ms: int | None = None
    is_done: bool = False

    def silent_since_ms(self) -> int | None:
        return {"silent": self.arrived_ms, "stalled": self.begun_ms}.get(self.kind)

    def wait_until_delivered(self) -> None:
        wait_until(lambda: any(fcntl.ioctl(self.descriptor, termios.FIONREAD, bytes(4))), f"the bytes of {self}")


class _Crowd:
    def __init__(self, files: TlsFiles, stack: ExitStack) -> None:
        self.now_ms = 0
        self.callers: list[_Caller] = []
        self._stack = stack
        self._accepting, self._dialling = files.context(is_server=True), files.context(is_server=False)
        self._accepted: asyncio.Queue[int] = asyncio.Queue()
        self._queued: list[_Caller] = []
        self._served_count = self._closed_count = 0
        listening = socket.create_server(("127.0.0.1", 0))
        self._address = listening.getsockname()
        port = Port(asyncio.Protocol, self._on_accepted)
        listener = TlsListener(port, [listening], context=self._on_begun, on_connected=self._on_served, on_failed=self._on_closed)
        stack.enter_context(closing(listener))

    def unfinished(self) -> list[_Caller]:
        return [caller for caller in self.callers if not caller.is_done]

    async def arrive(self, kind: str) -> None:
        connected = self._stack.enter_context(socket.create_connection(self._address, PATIENCE_S))
        self.callers.append(caller := _Caller(kind, connected, await self._accepted.get(), self.now_ms))
        if kind != "silent":
            caller.connected = self._stack.enter_context(self._dialling.wrap_socket(connected, do_handshake_on_connect=False))
            caller.connected.setblocking(False)
            with suppress(ssl.SSLWantReadError):
                caller.connected.do_handshake()
            caller.connected.settimeout(PATIENCE_S)
            caller.wait_until_delivered()
            self._queued.append(caller)
        await self.settle()

    def answer(self, kinds: list[str]) -> None:
        """All callers of these kinds end their handshakes at one moment."""
        for caller in self.unfinished():
            if caller.kind in kinds and caller.begun_ms is not None and caller.answered_ms is None:
                caller.connected.do_handshake()
                caller.wait_until_delivered()
                caller.answered_ms = self.now_ms

    async def advance(self, step_ms: int) -> None:
        self.now_ms += step_ms
        asyncio.get_running_loop().now_s = self.now_ms / 1_000
        await self.settle()

    async def settle(self) -> None:
        quiet_count = 0
        while quiet_count < QUIET_ITERATIONS:
            served_count, queued_count = self._served_count, len(self._queued)
            await asyncio.sleep(0)
            if self._served_count - served_count > 2 * AT_ONCE:
                raise Violation(f"too many finish at once: {self._served_count - served_count} at {self.now_ms} ms")
            quiet_count = quiet_count + 1 if (served_count, queued_count) == (self._served_count, len(self._queued)) else 0

    def judge(self) -> None:
        placed = [caller for caller in self.unfinished() if caller.begun_ms is not None and self.now_ms < caller.begun_ms + SLOT_MS]
        if len(placed) > AT_ONCE:
            raise Violation(f"too many handshakes: {len(placed)} at {self.now_ms} ms")
        if len(placed) < AT_ONCE and self._queued:
            raise Violation(f"blocked by slow callers: {self._queued[0]} at {self.now_ms} ms")
        for caller in self.unfinished():
            if caller.answered_ms is not None and self.now_ms > caller.answered_ms + SERVED_MS_MAX:
                raise Violation(f"not served: {caller} at {self.now_ms} ms")
        due = [each for each in self.callers if (since_ms := each.silent_since_ms()) is not None and self.now_ms >= since_ms + SILENT_MS]
        if self._closed_count != len(due):
            kind = "silent caller kept" if self._closed_count < len(due) else "closed too early"
            raise Violation(f"{kind}: {self._closed_count} closed, {len(due)} due at {self.now_ms} ms")
        for caller in due:
            with suppress(ConnectionResetError):
                while not caller.is_done and socket.socket.recv(caller.connected, 4_096):  # below TLS, to the end of the connection
                    pass
            caller.is_done = True

    def _on_accepted(self, descriptor: int) -> str:
        self._accepted.put_nowait(descriptor)
        return ""

    def _on_begun(self) -> ssl.SSLContext:
        self._queued.pop(0).begun_ms = self.now_ms
        return self._accepting

    def _on_served(self, transport: asyncio.Transport) -> None:
        self._stack.callback(transport.abort)
        self._served_count += 1
        [caller] = [each for each in self.unfinished() if each.connected.getsockname() == transport.get_extra_info("peername")]
        caller.is_done = True

    def _on_closed(self, host: str, reason: str) -> None:
        self._closed_count += 1
