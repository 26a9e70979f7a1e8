"""The playground's HTTP server. It listens only on the loopback interface, has the dashboard's guards, and reads and writes no file.

Each request carries the whole script, so any number of tabs can share a server, and they survive its restart.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Annotated

from aiohttp import web
from pydantic import BaseModel, Field, ValidationError

from quorate.cluster.dashboard.layout import HEADERS
from quorate.cluster.http.guard import HttpGuard, NotAllowed
from quorate.testkit.engine_simulator.scenario import ScenarioError
from quorate.testkit.engine_simulator.scenario.processes import NODES_MAX
from quorate.testkit.playground import lessons
from quorate.testkit.playground.page import recording, render
from quorate.testkit.playground.replay import Replay, replay
from quorate.testkit.playground.script import Script, can_run_on, for_variants, fresh, scenario_file

HOST = "127.0.0.1"
BODY_BYTES_MAX = 4 << 20
"""Several times the size of a saved scenario with the maximum number of steps."""


class NewRun(BaseModel):
    variants: list[str]
    node_count: Annotated[int, Field(ge=1, le=NODES_MAX)] | None = None


class Lesson(BaseModel):
    name: str


class File(BaseModel):
    name: Annotated[str, Field(max_length=255)]
    text: str


class Edited(BaseModel):
    script: Script
    known_count: Annotated[int, Field(ge=0)] = 0
    """The number of steps whose frames the page already has."""
    variants: list[str] = []
    """Other variants to run the script's actions on."""


class Playground:
    """Handles the requests. It keeps the last replay, so that playing costs one step per request rather than the whole script."""

    def __init__(self, start: Replay) -> None:
        self._page = render(start, is_live=True)
        self._last: Replay | None = None

    def _replay(self, script: Script) -> Replay:
        script.check()
        last, self._last = self._last, None
        if last is not None and last.leads_to(script):
            last.continue_with(script)
        else:
            last = Replay(script)
        self._last = last
        return last

    async def page(self, request: web.Request) -> web.Response:
        return web.Response(text=self._page, content_type="text/html")

    async def new(self, request: web.Request) -> web.Response:
        asked = NewRun.model_validate_json(await request.read())
        return web.json_response(recording(replay(fresh(asked.variants, asked.node_count))))

    async def lesson(self, request: web.Request) -> web.Response:
        return web.json_response(recording(lessons.open_lesson(Lesson.model_validate_json(await request.read()).name)))

    async def open(self, request: web.Request) -> web.Response:
        file = File.model_validate_json(await request.read())
        return web.json_response(recording(lessons.open_scenario(file.text, file.name)))

    async def run(self, request: web.Request) -> web.Response:
        asked = Edited.model_validate_json(await request.read())
        done = self._replay(asked.script)
        if asked.variants and can_run_on(done.script, asked.variants):
            done = self._replay(for_variants(done.script, asked.variants))
        elif asked.variants:
            done = replay(fresh(asked.variants))
        return web.json_response(recording(done, asked.known_count))

    async def save(self, request: web.Request) -> web.Response:
        done = self._replay(Edited.model_validate_json(await request.read()).script)
        return web.Response(text=scenario_file(done.script, done.outputs))

    async def export(self, request: web.Request) -> web.Response:
        return web.Response(text=render(self._replay(Edited.model_validate_json(await request.read()).script), is_live=False))


@web.middleware
async def guarded(request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]) -> web.StreamResponse:
    """Refuses requests that another site has caused, and reports invalid input as text."""
    try:
        await HttpGuard().check(request, "/")
        response = await handler(request)
    except NotAllowed as refusal:
        response = web.Response(
            status=refusal.status, text=f"{str(refusal).partition(';')[0]}; use the address that the playground printed"
        )
    except web.HTTPException as error:
        response = web.Response(status=error.status, text=error.text)
    except ValidationError as error:
        first = error.errors()[0]
        response = web.Response(status=400, text=f"invalid request: {'.'.join(map(str, first['loc'])) or 'body'}: {first['msg']}")
    except ScenarioError as error:
        response = web.Response(status=400, text=str(error))
    response.headers.update(HEADERS)
    return response


@asynccontextmanager
async def serving(start: Replay, port: int) -> AsyncIterator[str]:
    """Serves a playground that opens with `start`, and yields its URL. Port 0 selects a free port."""
    playground = Playground(start)
    application = web.Application(middlewares=[guarded], client_max_size=BODY_BYTES_MAX)
    actions = (playground.new, playground.lesson, playground.open, playground.run, playground.save, playground.export)
    application.add_routes([web.get("/", playground.page), *(web.post(f"/{action.__name__}", action) for action in actions)])
    runner = web.AppRunner(application, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.TCPSite(runner, HOST, port).start()
        yield f"http://{HOST}:{runner.addresses[0][1]}/"
    finally:
        await runner.cleanup()
