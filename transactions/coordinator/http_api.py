"""Transactions over the node's HTTP port, for programs in any language and for people.

    GET  /transactions                  what is unfinished: a page in a browser, else JSON
    POST /transactions                  begin one
    GET  /transactions/{gid}            what became of it
    POST /transactions/{gid}/branches   register a branch at a service
    POST /transactions/{gid}/commit     try every branch, then decide
    POST /transactions/{gid}/rollback

Any node answers; what is written goes through the leader. Every request may be repeated, also at another node: a branch that was tried is
tried again under the same name, and a decision is made once.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable
from secrets import token_hex
from typing import Any, TypeVar

from aiohttp import web
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from quorate.cluster.http.application import error_response
from quorate.cluster.node.services import HostingNode
from quorate.errors import BadRequest, QuorateError
from quorate.inputs.files import decode_text
from quorate.transactions.administration import Known
from quorate.transactions.coordinator.callbacks import ACTION, LEADER, Connections, Steps, Votes
from quorate.transactions.coordinator.settings import TransactionsSettings
from quorate.transactions.coordinator.unfinished import SHOWN_MAX, local_machine, survey
from quorate.transactions.encoding import Answer
from quorate.transactions.errors import Closed, Outcome
from quorate.transactions.records import Branch, Mode, State, Transaction, is_gid
from quorate.transactions.resources import BRANCH_LENGTH_MAX
from quorate.transactions.survey import Survey
from quorate.units import parse_duration

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]
B = TypeVar("B", bound=BaseModel)

REQUEST_S = 5.0
"""For the log to answer."""
SURVEY_S = 2.0
"""... where this node can tell what it knows itself."""
SHOWN_ON_PAGE = 200
"""More rows than anybody reads."""
DECIDE_S = 10.0
"""How long the decision is asked for, deadline or not: it is made then, and the answer is wanted."""


class Begin(BaseModel):
    model_config = ConfigDict(extra="forbid")

    timeout: float = Field(default=30.0, gt=0, le=30 * 86_400, allow_inf_nan=False)
    """Seconds until it is rolled back, if nobody has decided."""

    @field_validator("timeout", mode="before")
    @classmethod
    def _read_duration(cls, value: object) -> float:
        return parse_duration(value)


class Register(BaseModel):
    model_config = ConfigDict(extra="forbid", populate_by_name=True)

    service: str
    action: str = Field(pattern=f"^{ACTION.pattern}$")
    arguments: dict[str, Any] = {}
    branch: str = Field(default="", pattern=rf"^[A-Za-z0-9_.]{{0,{BRANCH_LENGTH_MAX}}}$")
    """A name of the caller's, so that the request can be repeated."""
    is_tried: bool = Field(default=True, alias="try")
    is_confirmed: bool = Field(default=True, alias="confirm")
    is_cancelled: bool = Field(default=True, alias="cancel")


class Commit(BaseModel):
    model_config = ConfigDict(extra="forbid")

    voted: list[str] = Field(default=[], max_length=100)
    """Branches that services registered themselves, as their answers named them."""


class RollBack(BaseModel):
    model_config = ConfigDict(extra="forbid")

    reason: str = Field(default="its caller rolled it back", max_length=1_000)


class HttpApi:
    """Of one node."""

    def __init__(self, node: HostingNode, settings: TransactionsSettings, connections: Connections) -> None:
        self._node = node
        self._settings = settings
        self._connections = connections

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/transactions", self._list),
            web.post("/transactions", self._changing(self._begin)),
            web.get("/transactions/{gid}", self._show),
            web.post("/transactions/{gid}/branches", self._changing(self._register)),
            web.post("/transactions/{gid}/commit", self._changing(self._commit)),
            web.post("/transactions/{gid}/rollback", self._changing(self._roll_back)),
        ]

    # Reading

    async def _list(self, request: web.Request) -> web.Response:
        is_page = "text/html" in request.headers.get("Accept", "")
        found, stale = await self._survey(limit=SHOWN_ON_PAGE if is_page else SHOWN_MAX)
        headers = {"Vary": "Accept", "Cache-Control": "no-store"}
        if is_page:
            from quorate.transactions.coordinator.page import render  # its templates take a node that nobody looks at some time to load

            page = render(found, node=self._node.name, stale=stale)
            return web.Response(
                text=page, content_type="text/html", headers=headers | {"Content-Security-Policy": "frame-ancestors 'none'"}
            )
        return web.json_response(found.as_json() | {"stale": stale or None}, headers=headers)

    async def _survey(self, *, limit: int) -> tuple[Survey, str]:
        """As the leader tells it; else as this node has it, and why."""
        try:
            async with asyncio.timeout(SURVEY_S):
                return await self._connections.log().survey(limit=limit, timeout=SURVEY_S), ""
        except (QuorateError, TimeoutError) as error:
            here = survey(local_machine(self._node), None, limit=limit, now_ms=0, unix_ms=self._node.unix_ms())
            return here, str(error) or "the leader did not answer in time"

    async def _show(self, request: web.Request) -> web.Response:
        gid = _gid(request)
        known = await self._known(gid)
        told = {"gid": gid, "outcome": known.outcome.value, "reason": known.reason, "finished": known.answer != Answer.OK}
        if known.answer == Answer.OK:
            found = await self._connections.log().survey(gid=gid, limit=1, timeout=REQUEST_S)
            for each in found.shown:
                told |= {name: value for name, value in each.as_json().items() if name in ("deadline_ms", "branches", "awaited")}
        return web.json_response(told, headers={"Cache-Control": "no-store"})

    async def _known(self, gid: str) -> Known:
        """BadRequest if nobody can tell any more."""
        known = await self._connections.log().known(gid, timeout=REQUEST_S)
        if known.answer == Answer.FORGOTTEN:
            raise BadRequest(f"transaction {gid}: it is longer ago than outcomes are remembered")
        return known

    # Changing

    def _changing(self, handler: Handler) -> Handler:
        """A change that comes after the decision is a conflict."""

        async def handle(request: web.Request) -> web.StreamResponse:
            try:
                return await handler(request)
            except Closed as error:
                return error_response(409, error.code, error.message)

        return handle

    async def _begin(self, request: web.Request) -> web.Response:
        asked = await _body(request, Begin)
        gid = await self._connections.log().begin_without_caller(lasts=asked.timeout)
        return web.json_response({"gid": gid, "timeout": asked.timeout}, status=201, headers={"Location": f"/transactions/{gid}"})

    async def _register(self, request: web.Request) -> web.Response:
        gid, asked = _gid(request), await _body(request, Register)
        if asked.service not in self._settings.services:
            known = ", ".join(sorted(self._settings.services)) or "none"
            raise BadRequest(
                f"service {asked.service!r:.80} is not in services.transactions.services of the configuration; there are: {known}"
            )
        if asked.is_tried and not asked.is_cancelled:
            raise BadRequest("a branch that is tried needs `cancel`: else nothing takes back what it did when another branch refuses")
        id = asked.branch or f"{asked.service}.{token_hex(4)}"
        steps = Steps(asked.is_tried, asked.is_confirmed, asked.is_cancelled)
        try:
            arguments = json.dumps(asked.arguments, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
        except ValueError:
            raise BadRequest("arguments: JSON has no infinite numbers and no NaN") from None
        trace = request.headers.get("traceparent", "")[:100]
        branch = Branch(id, Mode.SERVICE, asked.service, asked.action, arguments, steps.packed(), LEADER, trace)
        await self._connections.log().register(gid, [branch], timeout=REQUEST_S)
        return web.json_response({"branch": id}, status=201)

    async def _commit(self, request: web.Request) -> web.Response:
        gid, asked = _gid(request), await _body(request, Commit)
        log = self._connections.log()
        await self._known(gid)
        transaction = await log.show(gid, timeout=REQUEST_S)
        votes = Votes()
        if transaction is not None and transaction.state == State.ACTIVE:
            if transaction.worker:
                return error_response(409, "Refused", f"transaction {gid} belongs to the process that began it, which will decide")
            votes = await self._ask(transaction)
        outcome, reason = await log.decide(
            gid, commit=not votes.why, ready=[*votes.ready, *asked.voted], refused=votes.refused, reason=votes.why, timeout=DECIDE_S
        )
        return _outcome(gid, outcome, reason, wanted=Outcome.COMMITTED)

    async def _ask(self, transaction: Transaction) -> Votes:
        left = (transaction.deadline_ms - self._node.unix_ms()) / 1000
        if left <= 0:
            return Votes(why="its deadline has passed")
        return await self._connections.callbacks().ask(transaction, left=left)

    async def _roll_back(self, request: web.Request) -> web.Response:
        gid, asked = _gid(request), await _body(request, RollBack)
        await self._known(gid)
        outcome, reason = await self._connections.log().decide(gid, commit=False, reason=asked.reason, timeout=DECIDE_S)
        return _outcome(gid, outcome, reason, wanted=Outcome.ROLLED_BACK)


def _gid(request: web.Request) -> str:
    gid = request.match_info["gid"]
    if not is_gid(gid):
        raise BadRequest(f"a transaction's id is 32 hexadecimal digits, not {gid!r:.80}")
    return gid


async def _body(request: web.Request, kind: type[B]) -> B:
    """An empty one is {}."""
    try:
        return kind.model_validate_json(decode_text(await request.read()).strip() or "{}")
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"]))
        message = first["msg"].removeprefix("Value error, ")
        raise BadRequest(f"{where}: {message}" if where else message) from None
    except ValueError as error:
        raise BadRequest(f"the request's body: {error}") from None


def _outcome(gid: str, outcome: Outcome, reason: str, *, wanted: Outcome) -> web.Response:
    """409 for the other one, so that a script that looks at the status alone is not mistaken."""
    return web.json_response({"gid": gid, "outcome": outcome.value, "reason": reason}, status=200 if outcome is wanted else 409)
