"""Serves the page. Every node is asked for its status at that moment, as `quorate status` does it."""

import asyncio
from collections.abc import Iterable
from importlib import import_module
from typing import TYPE_CHECKING

from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.runtime.services import HostingNode, Service
from quorate.cluster.wire.errors import QuorateError

if TYPE_CHECKING:
    from aiohttp.web import Request, Response, RouteDef
    from pydantic import BaseModel

    from quorate.cluster.cli.overview import View

KEPT_S = 1.0
"""A page is shown again for so long, however many look at it."""


class DashboardService(Service):
    name = "dashboard"
    http_modules = ("aiohttp.web",)

    def __init__(self, node: HostingNode, settings: "BaseModel") -> None:
        super().__init__(node, settings)
        self._making: asyncio.Task[str] | None = None
        self._made_at = 0.0

    def routes(self) -> "Iterable[RouteDef]":
        from aiohttp import web

        return [web.get("/", self._show)]

    async def _show(self, request: "Request") -> "Response":
        from aiohttp import web

        now = asyncio.get_running_loop().time()
        if self._making is None or (self._making.done() and now - self._made_at > KEPT_S):
            self._making = asyncio.create_task(self._make())
        text = await asyncio.shield(self._making)
        return web.Response(text=text, content_type="text/html", headers={"Cache-Control": "no-store"})

    async def _make(self) -> str:
        # The page needs Typer and Jinja, which a node whose page nobody opens does without.
        await asyncio.to_thread(import_module, "quorate.cluster.dashboard.page")
        from quorate.cluster.cli.overview import View, view_endpoints

        try:
            members = self.node.replica(DEFAULT_GROUP).core.configuration.members
        except QuorateError as error:
            return self._render(View([], is_local=False), notice=error.message)
        view = await asyncio.to_thread(view_endpoints, [member.client_address for member in members], self.node.credentials)
        self._made_at = asyncio.get_running_loop().time()
        return self._render(view)

    def _render(self, view: "View", *, notice: str = "") -> str:
        from quorate.cluster.dashboard.page import render

        return render(view, self.node.facts(), node=self.node.name, unix_ms=self.node.unix_ms(), notice=notice)
