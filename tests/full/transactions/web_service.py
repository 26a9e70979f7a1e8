"""A stand-in for a service in another language, which returns scripted HTTP responses and records its calls."""

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import NamedTuple

from aiohttp import web


class Call(NamedTuple):
    path: str
    gid: str
    branch: str
    arguments: object


class WebService:
    """Responds with 200, unless `answers` lists other statuses for a path, which the next calls get one by one."""

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.answers: dict[str, list[int]] = defaultdict(list)

    def paths(self, gid: str) -> list[str]:
        return [call.path for call in self.calls if call.gid == gid]

    async def _answer(self, request: web.Request) -> web.Response:
        headers = request.headers
        arguments = await request.json() if request.can_read_body else None
        self.calls.append(Call(request.path, headers["Quorate-Transaction"], headers["Quorate-Branch"], arguments))
        statuses = self.answers[request.path]
        status = statuses.pop(0) if statuses else 200
        return web.Response(status=status, text="" if status == 200 else "sold out", headers={"Location": "/elsewhere"})

    def listen(self, port: int) -> AbstractAsyncContextManager[None]:
        return listening(self._answer, port)


@asynccontextmanager
async def listening(answer: Callable[[web.Request], Awaitable[web.StreamResponse]], port: int) -> AsyncIterator[None]:
    """Every request to the port is answered by the function."""
    application = web.Application()
    application.router.add_route("*", "/{path:.*}", answer)
    runner = web.AppRunner(application, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield
    finally:
        await runner.cleanup()
