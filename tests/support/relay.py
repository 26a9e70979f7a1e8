"""A relay in front of a server, which loses requests, answers and whole connections as a test says."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from enum import Enum

from sqlalchemy import URL, make_url

CHUNK_BYTES = 65_536


def readable(url: str | URL) -> URL:
    """Returns a database URL whose statements a relay can recognize. MySQL offers TLS by default, which Quorate would use."""
    url = make_url(url)
    return url.update_query_dict({"ssl-mode": "DISABLED"}) if url.get_backend_name() == "mysql" else url


class Lost(Enum):
    REQUEST = "the server never sees it"
    ANSWER = "the server has done what was asked"


class Relay:
    def __init__(self, port: int) -> None:
        self.target = port
        """The port to which new connections lead."""
        self._lost: tuple[Lost, bytes] | None = None
        self._sent_before = b""
        self.port = 0
        self.byte_count = 0
        """The bytes that have been forwarded, in both directions."""
        self.request_count = 0
        """The number of times that clients have sent data. For small requests, this is the number of round trips."""
        self.requests: list[bytes] | None = None
        """The data that clients send, once a test has assigned a list."""
        self.ended = asyncio.Event()
        """Connections that are still open end too: a pool may keep some."""
        self.connections: set[asyncio.Task[None] | None] = set()
        self._lets_pass = asyncio.Event()
        self._lets_pass.set()

    def lose(self, what: Lost, containing: str, *, after: str = "") -> None:
        """Injects one loss at the next request that contains this text. With `after`, only connections that have sent `after` count."""
        self._lost = what, containing.encode()
        self._sent_before = after.encode()

    @contextmanager
    def stalled(self, *, new: bool = False) -> Iterator[None]:
        """Stalls the existing connections, as if their server had vanished and another had taken its address.

        With `new`, new connections stall too, as if the client were isolated.
        """
        before = self._lets_pass
        if not new:
            self._lets_pass = asyncio.Event()
            self._lets_pass.set()
        before.clear()
        try:
            yield
        finally:
            before.set()

    @property
    def has_lost(self) -> bool:
        return self._lost is None

    async def connect(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections.add(asyncio.current_task())
        try:
            server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self.target)
        except ConnectionError:  # The server is down.
            writer.close()
            return
        is_cut, lets_pass = False, self._lets_pass
        sent = b""

        async def ask() -> None:
            nonlocal is_cut, sent
            while data := await reader.read(CHUNK_BYTES):
                sent += data
                self.request_count += 1
                if self.requests is not None:
                    self.requests.append(data)
                if self._lost is not None and self._lost[1] in data and self._sent_before in sent:
                    what, self._lost = self._lost[0], None
                    if what is Lost.REQUEST:
                        return
                    is_cut = True
                await lets_pass.wait()
                self.byte_count += len(data)
                server_writer.write(data)

        async def answer() -> None:
            while (data := await server_reader.read(CHUNK_BYTES)) and not is_cut:
                await lets_pass.wait()
                self.byte_count += len(data)
                writer.write(data)
            await lets_pass.wait()  # not even the close is forwarded

        pumps = [asyncio.create_task(work) for work in (ask(), answer(), self.ended.wait())]
        try:
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for pump in pumps:
                pump.cancel()
            writer.close()
            server_writer.close()


@asynccontextmanager
async def relay(port: int) -> AsyncIterator[Relay]:
    made = Relay(port)
    listener = await asyncio.start_server(made.connect, "127.0.0.1", 0)
    made.port = listener.sockets[0].getsockname()[1]
    async with listener:
        try:
            yield made
        finally:
            made.ended.set()  # The listener waits for its connections, and the holder of a lock opens new ones.
    await asyncio.gather(*filter(None, made.connections))
