"""The dashboard's pages for durable sagas: the list of runs, and the steps of one run. They never show a run's values."""

from collections.abc import Callable
from functools import partial

from aiohttp import web

from quorate.cluster.dashboard import layout
from quorate.cluster.http.caller import current_caller
from quorate.cluster.node.services import HostingNode
from quorate.cluster.wire.permissions import OPERATOR, Permission, Verb
from quorate.transactions.model.errors import UnknownRun
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.records import GROUP
from quorate.transactions.model.sagas import report
from quorate.transactions.model.sagas.log import SagaLog
from quorate.transactions.model.sagas.status import status_of
from quorate.transactions.node.coordinator.sagas.summary import PAGE_PATH
from quorate.transactions.node.shown_errors import ShownErrors
from quorate.units import format_duration

SHOWN_MAX = 100
"""The maximum number of runs in the list, which the browser reloads continually."""
TIMEOUT_S = 2.0


def route(node: HostingNode, log: Callable[[], CoordinatorLog]) -> web.RouteDef:
    """Returns the route of both pages. As with transactions, the list needs `operate`, and readers may also see a single run."""

    def relative(at_ms: int) -> str:
        left_ms = at_ms - node.unix_ms()
        return f"in {format_duration(left_ms)}" if left_ms > 0 else f"{format_duration(-left_ms)} ago"

    render = partial(layout.render, tab=PAGE_PATH, node=node.name, package="quorate.transactions.node", relative=relative)

    async def serve(query: layout.Query) -> web.Response:
        key, prefix = (query.get(name, b"").decode("utf-8", "replace") for name in ("run", "prefix"))
        if not (key and current_caller().may(Permission(Verb.READ, GROUP))):
            current_caller().check(OPERATOR)
        sagas = SagaLog(log(), TIMEOUT_S)
        page = partial(render, report=report, shown=ShownErrors(node).text)
        if not key:
            runs = await report.select_runs(sagas, *report.URGENT, report.UNFINISHED, key_prefix=prefix, limit=SHOWN_MAX + 1)
            summaries = await sagas.summaries()
            return layout.respond(page("sagas.html", summaries=summaries, runs=runs, limit=SHOWN_MAX, prefix=prefix))
        try:
            run = await sagas.get(key)
        except UnknownRun as error:
            return layout.respond(render("layout.html", problem=error.message), status=404)
        return layout.respond(page("saga_run.html", run=run, status=status_of(run), relatives=await report.relatives(sagas, run)))

    return layout.route(PAGE_PATH, serve, node=node.name)
