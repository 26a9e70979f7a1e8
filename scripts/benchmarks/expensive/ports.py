"""Clients that build and send the same requests on Quorate's own port, over etcd's gRPC API and through etcd's JSON gateway."""

import asyncio
import io
import json
import ssl
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, NamedTuple, Self

import aiohttp
from google.protobuf.json_format import MessageToDict
from h2.connection import H2Connection

from quorate import Client, Credentials, Overloaded, QuorateError
from quorate.cluster.etcd.client import EtcdClient, NotSent, tls_context
from quorate.cluster.etcd.messages import METHODS
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.replicated_log import DEFAULT_GROUP, Consistency
from quorate.cluster.security.tls.credentials import files_of
from quorate.cluster.wire.dispatch import REQUEST, pack
from quorate.cluster.wire.tcp import split_address
from quorate.protocols.shared.sessions import plain

TIMEOUT_S = 200
"""The timeout of every request. It only ends a run that hangs."""
CONNECTING_MAX = 64
"""The number of connections that are opened at once, which must fit the server's listen backlog."""
ERRORS = (QuorateError, RpcError, OSError, aiohttp.ClientError)
SORT_TARGETS = ("key", "version", "create_revision", "mod_revision", "value")
DONE, OVERLOADED = "done", "overloaded"
SERVER_TIMEOUT = "etcdserver: request timed out"
OVERLOAD_TEXTS = ("too many requests", "holds too many bytes", "was dropped", "has evicted", "session has expired", SERVER_TIMEOUT)
"""Parts of the errors with which a node sheds load."""
CONNECT_ATTEMPTS = 5
"""A node gives a TLS handshake 2 s, which a busy machine can exceed."""


class Request(NamedTuple):
    method: str
    body: Any


async def connected(connect: Callable[[], Awaitable[Any]]) -> Any:
    for _ in range(CONNECT_ATTEMPTS - 1):
        with suppress(NotSent, OSError):
            return await connect()
    return await connect()


class Port(ABC):
    """One client. It shares `outcomes` with the clients that it opens, and closing `stack` disconnects them all."""

    def __init__(self, address: str, stack: AsyncExitStack, credentials: Credentials | None = None) -> None:
        self.address, self.stack, self.credentials = address, stack, credentials or Credentials()
        self.outcomes: Counter[str] = Counter()
        """The number of expensive requests that ended as DONE, as OVERLOADED or with each error."""

    async def clients(self, count: int) -> list[Self]:
        """Connects `count` more clients."""
        clients = [type(self)(self.address, self.stack, self.credentials) for _ in range(count)]
        for client in clients:
            client.outcomes = self.outcomes
        for start in range(0, count, CONNECTING_MAX):
            await asyncio.gather(*(connected(client.revision) for client in clients[start : start + CONNECTING_MAX]))
        return clients

    async def attempt(self, work: Awaitable[object]) -> None:
        try:
            await work
        except ERRORS as error:
            is_overloaded = isinstance(error, Overloaded) or any(text in str(error) for text in OVERLOAD_TEXTS)
            self.outcomes[OVERLOADED if is_overloaded else f"{type(error).__name__}: {error}"] += 1
        else:
            self.outcomes[DONE] += 1

    async def burst(self, requests: Iterable[Request]) -> None:
        """Sends all requests at once, and counts their outcomes."""
        await asyncio.gather(*(self.attempt(self.send(request)) for request in requests))

    async def abandon(self, requests: Sequence[Request], connection_count: int) -> None:
        """Sends the requests on each of `connection_count` new connections, and never reads from those."""
        data, transports = self.pipelined(requests), []
        connect = partial(asyncio.get_running_loop().create_connection, asyncio.Protocol, *split_address(self.address), ssl=self.tls())
        for _ in range(connection_count):
            transport, _ = await connected(connect)
            self.stack.callback(transport.abort)
            transport.pause_reading()
            transports.append(transport)
        for transport in transports:
            transport.write(data)

    def tls(self) -> ssl.SSLContext | None:
        files = files_of(self.credentials)
        return files and tls_context(files)

    @abstractmethod
    def put(self, key: bytes, value: bytes, *, lease: int = 0, previous: bool = False) -> Request: ...

    @abstractmethod
    def get(self, key: bytes, revision: int = 0) -> Request: ...

    @abstractmethod
    def range(self, prefix: bytes, **options: Any) -> Request:
        """Takes the options of `Client.range`."""

    @abstractmethod
    def delete(self, prefix: bytes, *, previous: bool = False) -> Request: ...

    @abstractmethod
    def txn(self, steps: Sequence[Request], compared: Sequence[bytes] = ()) -> Request:
        """Builds a transaction that first compares the version of every key under the `compared` prefixes."""

    @abstractmethod
    def revoke(self, lease: int) -> Request: ...

    @abstractmethod
    def keys_of(self, lease: int) -> Request: ...

    @abstractmethod
    def leases(self) -> Request: ...

    @abstractmethod
    def watch(self, prefix: bytes, revision: int) -> Request:
        """Builds a request for `abandon`."""

    @abstractmethod
    def pipelined(self, requests: Sequence[Request]) -> bytes:
        """Returns the bytes with which a new connection sends the requests."""

    @abstractmethod
    async def send(self, request: Request) -> Any: ...

    @abstractmethod
    async def revision(self) -> int: ...

    @abstractmethod
    async def grant(self, ttl_s: int) -> int: ...

    @abstractmethod
    async def follow(self, prefix: bytes, revision: int, watch_count: int) -> Callable[[int], Awaitable[None]]:
        """Starts watches at `revision`. Returns a function that receives a given number of events from each of them."""


class NativePort(Port):
    def __init__(self, address, stack, credentials=None):
        super().__init__(address, stack, credentials)
        self.client = Client(address, timeout=TIMEOUT_S, credentials=self.credentials)
        stack.callback(self.client.abort)

    def put(self, key, value, *, lease=0, previous=False):
        return Request("propose", commands.put(key, value, lease=lease, previous=previous))

    def get(self, key, revision=0):
        return Request("query", commands.get(key, revision=revision))

    def range(self, prefix, **options):
        return Request("query", commands.range(prefix=prefix, **options))

    def delete(self, prefix, *, previous=False):
        return Request("propose", commands.delete_range(prefix=prefix, previous=previous))

    def txn(self, steps, compared=()):
        when = [
            commands.compare_range(*commands.prefix(each), commands.Target.VERSION, commands.Relation.LESS, 1 << 40) for each in compared
        ]
        then = [commands.nested(when=body[1], then=body[2]) if method == "txn" else body for method, body in steps]
        return Request("txn", commands.transaction(when, then))

    def revoke(self, lease):
        return Request("propose", commands.lease_revoke(lease))

    def keys_of(self, lease):
        return Request("query", commands.lease(lease, keys=True))

    def leases(self):
        return Request("query", commands.leases())

    def watch(self, prefix, revision):
        return Request("watch", commands.watch(*commands.prefix(prefix), from_revision=revision, previous=True))

    def pipelined(self, requests):
        frames = []
        for id, (method, body) in enumerate(requests, 1):
            encoded = commands.encode(body)
            params = {"query": (int(Consistency.LINEARIZABLE), encoded), "watch": (id, encoded, True)}.get(method)
            frames.append(pack((REQUEST, id, method if params else "propose", (DEFAULT_GROUP, *(params or [plain(encoded)])))))
        return b"".join(frames)

    async def send(self, request):
        call = self.client.query if request.method == "query" else self.client.propose
        result = await call(commands.encode(request.body), timeout=TIMEOUT_S)
        if result[1] and (error := decoding.error_of(result)):  # Decoding large results would make this process the bottleneck.
            raise error
        return result

    async def revision(self):
        return (await self.client.range(prefix="none")).revision

    async def grant(self, ttl_s):
        return decoding.decode_lease_grant(await self.send(Request("propose", commands.lease_grant(ttl_s * 1000)))).id

    async def follow(self, prefix, revision, watch_count):
        watches = await asyncio.gather(*(self.client.watch(prefix=prefix, from_revision=revision).__aenter__() for _ in range(watch_count)))

        async def receive(event_count):
            for watch in watches * event_count:
                await anext(watch)

        return receive


def _span(prefix: bytes) -> dict[str, bytes]:
    return dict(zip(("key", "range_end"), commands.prefix(prefix)))


class GrpcPort(Port):
    STEP_FIELDS = {"Put": "request_put", "Range": "request_range", "DeleteRange": "request_delete_range", "Txn": "request_txn"}

    def __init__(self, address, stack, credentials=None):
        super().__init__(address, stack, credentials)
        self.client = EtcdClient(*split_address(address), tls=self.tls())
        stack.callback(self.client.close)

    def put(self, key, value, *, lease=0, previous=False):
        return Request("Put", {"key": key, "value": value, "lease": lease, "prev_kv": previous})

    def get(self, key, revision=0):
        return Request("Range", {"key": key, "revision": revision})

    def range(self, prefix, *, sort_by="key", descending=False, **options):
        order = "DESCEND" if descending else "NONE" if sort_by == "key" else "ASCEND"
        return Request("Range", _span(prefix) | options | {"sort_target": SORT_TARGETS.index(sort_by), "sort_order": order})

    def delete(self, prefix, *, previous=False):
        return Request("DeleteRange", _span(prefix) | {"prev_kv": previous})

    def txn(self, steps, compared=()):
        compare = [_span(prefix) | {"result": "LESS", "target": "VERSION", "version": 1 << 40} for prefix in compared]
        return Request("Txn", {"compare": compare, "success": [{self.STEP_FIELDS[method]: body} for method, body in steps]})

    def revoke(self, lease):
        return Request("LeaseRevoke", {"ID": lease})

    def keys_of(self, lease):
        return Request("LeaseTimeToLive", {"ID": lease, "keys": True})

    def leases(self):
        return Request("LeaseLeases", {})

    def watch(self, prefix, revision):
        return Request("Watch", {"create_request": _span(prefix) | {"start_revision": revision, "prev_kv": True}})

    def pipelined(self, requests):
        """The requests must fit HTTP/2's initial window of 64 KiB."""
        http = H2Connection()
        http.initiate_connection()
        for name, body in requests:
            id, method = http.get_next_available_stream_id(), METHODS[name]
            target = {":method": "POST", ":scheme": "http", ":authority": self.address, ":path": method.path}
            http.send_headers(id, [*target.items(), ("content-type", "application/grpc"), ("te", "trailers")])
            message = method.request(**body).SerializeToString()
            http.send_data(id, len(message).to_bytes(5, "big") + message, end_stream=not method.streams_requests)
        return http.data_to_send()

    async def _call(self, request):
        return await self.client.call(request.method, METHODS[request.method].request(**request.body), timeout_s=TIMEOUT_S)

    send = _call

    async def revision(self):
        return (await self._call(self.get(b"none"))).header.revision

    async def grant(self, ttl_s):
        return (await self._call(Request("LeaseGrant", {"TTL": ttl_s}))).ID

    async def follow(self, prefix, revision, watch_count):
        stream = await self.stack.enter_async_context(self.client.stream("Watch", timeout_s=TIMEOUT_S))
        for _ in range(watch_count):
            await stream.send(METHODS["Watch"].request(**self.watch(prefix, revision).body))

        async def receive(event_count):
            missing_count = event_count * watch_count
            while missing_count > 0:
                if (response := await stream.receive()) is None or response.canceled:
                    raise RpcError(Code.CANCELLED, f"a watch has ended: {response}")
                missing_count -= len(response.events)

        return receive


class JsonPort(GrpcPort):
    """Sends unary calls as JSON. Watches and abandoned requests still use gRPC."""

    def __init__(self, address, stack, credentials=None):
        super().__init__(address, stack, credentials)
        tls = self.tls()
        if tls:
            tls.set_alpn_protocols(["http/1.1"])
        self._session = aiohttp.ClientSession(f"{'https' if tls else 'http'}://{address}", connector=aiohttp.TCPConnector(ssl=tls or True))
        stack.push_async_callback(self._session.close)

    async def send(self, request):
        method = METHODS[request.method]
        body = io.BytesIO(json.dumps(MessageToDict(method.request(**request.body))).encode())
        async with self._session.post(f"/v3/{method.json_paths[0]}", data=body) as response:
            text = await response.read()
        if not response.ok:
            error = json.loads(text)
            raise RpcError(Code(error["code"]), error["message"])


PORTS: dict[str, type[Port]] = {"native": NativePort, "grpc": GrpcPort, "json": JsonPort}
