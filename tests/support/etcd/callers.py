"""Clients of etcd's v3 API that return every response as the server sent it, over gRPC or over the JSON gateway.

A request is a dictionary of message fields. A response is a dictionary in the form of the JSON gateway, whichever way it came, and an error
is `{"code": ..., "message": ...}`. Messages are encoded by aetcd's generated classes, so they do not depend on our own declarations. Only
the Lock and Election services, which aetcd lacks, use ours.
"""

import asyncio
import io
import json
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import grpc
from aetcd import rpc
from google.protobuf.json_format import MessageToDict

from quorate.cluster.etcd.messages import METHODS
from tests.support.waiting import PATIENCE_S, TimedOut

Fields = dict[str, Any]
LINE_BYTES_MAX = 64 << 20
"""Above the largest response that a test asks for."""


def _classes(method: str) -> list[type]:
    return [getattr(rpc, ours.__name__, ours) for ours in (METHODS[method].request, METHODS[method].response)]


def _as_json(message: object) -> Fields:
    return MessageToDict(message, preserving_proto_field_name=True)


class Stream:
    """One call in progress. Its responses are collected in the background, so that a test that reads late does not stall the server."""

    def __init__(self, responses: AsyncIterator[Fields], requests: asyncio.Queue[Fields]) -> None:
        self.send = requests.put_nowait
        self._received: asyncio.Queue[Fields] = asyncio.Queue()
        self._reader = asyncio.create_task(self._read(responses))

    async def _read(self, responses: AsyncIterator[Fields]) -> None:
        try:
            async for response in responses:
                self._received.put_nowait(response)
            self._received.put_nowait({"ended": True})
        except (aiohttp.ClientError, ValueError) as error:
            self._received.put_nowait({"broken": repr(error)})

    async def receive(self, patience_s: float = PATIENCE_S) -> Fields:
        try:
            async with asyncio.timeout(patience_s):
                return await self._received.get()
        except TimeoutError:
            raise TimedOut(f"timed out after {patience_s:g} s waiting for a response") from None

    async def cancel(self) -> None:
        self._reader.cancel()
        await asyncio.wait([self._reader])


class Caller(ABC):
    """A connection to one server."""

    is_duplex: bool
    """Whether a stream can carry more requests after its first response."""

    def __init__(self) -> None:
        self._streams: list[Stream] = []

    async def call(self, method: str, request: Fields) -> Fields:
        """Returns the only response of a call, or its error."""
        async with asyncio.timeout(PATIENCE_S):
            [response] = [response async for response in self._responses(method, request, None)]
        return response

    def start(self, method: str, request: Fields) -> Stream:
        """Starts a call that streams or that waits. It is cancelled when the caller is closed."""
        more: asyncio.Queue[Fields] = asyncio.Queue()
        self._streams.append(Stream(self._responses(method, request, more), more))
        return self._streams[-1]

    async def aclose(self) -> None:
        for stream in self._streams:
            await stream.cancel()

    @abstractmethod
    def _responses(self, method: str, first: Fields, more: asyncio.Queue[Fields] | None) -> AsyncIterator[Fields]: ...


class GrpcCaller(Caller):
    is_duplex = True

    def __init__(self, address: str) -> None:
        super().__init__()
        self._channel = grpc.aio.insecure_channel(address, [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)])

    async def _responses(self, method: str, first: Fields, more: asyncio.Queue[Fields] | None) -> AsyncIterator[Fields]:
        request_class, response_class = _classes(method)

        async def requests() -> AsyncIterator[object]:
            yield request_class(**first)
            while more is not None and METHODS[method].streams_requests:
                yield request_class(**await more.get())

        # On the wire, a unary call is a stream of one message each way.
        start = self._channel.stream_stream(METHODS[method].path.decode(), request_class.SerializeToString, response_class.FromString)
        call = start(requests())
        try:
            async for response in call:
                yield _as_json(response)
        except grpc.aio.AioRpcError as error:
            yield {"code": error.code().value[0], "message": error.details()}
        finally:
            call.cancel()

    async def aclose(self) -> None:
        await super().aclose()
        await self._channel.close()


class JsonCaller(Caller):
    is_duplex = False

    def __init__(self, address: str) -> None:
        super().__init__()
        connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout()
        self._session = aiohttp.ClientSession(f"http://{address}", connector=connector, timeout=timeout, read_bufsize=LINE_BYTES_MAX)

    async def _responses(self, method: str, first: Fields, more: asyncio.Queue[Fields] | None) -> AsyncIterator[Fields]:
        body = json.dumps(_as_json(_classes(method)[0](**first))).encode()
        async with self._session.post(f"/v3/{METHODS[method].json_paths[0]}", data=io.BytesIO(body)) as response:
            if response.status != 200:
                yield await response.json(content_type=None) | {"status": response.status}
            elif METHODS[method].streams_responses:
                async for line in response.content:
                    yield json.loads(line)["result"]
            else:
                yield await response.json()

    async def aclose(self) -> None:
        await super().aclose()
        await self._session.close()


CALLERS = {"grpc": GrpcCaller, "json": JsonCaller}
