"""Translates the requests of dtm's HTTP protocol into commands of the coordinator. Any node accepts them.

Invariants:

- Every URL has been checked against the allowed services before anything is stored.
- Only a definite refusal has status 409 or the word FAILURE, because SDKs then stop and roll their own work back.
"""

import asyncio
import json
import re
from base64 import b64encode
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import partial
from graphlib import CycleError, TopologicalSorter
from secrets import token_hex
from typing import Annotated, Any

from aiohttp import web
from pydantic import BaseModel, Field, model_validator

from quorate.cluster.node.services import HostingNode
from quorate.errors import BadRequest
from quorate.transactions.model.log import CALL_TIMEOUT_S, TEXT_LENGTH_MAX
from quorate.transactions.model.records import COMMITTED, TIMEOUT_MS_MAX
from quorate.transactions.model.sagas.commands import Denied
from quorate.transactions.model.sagas.log import if_supported
from quorate.transactions.node.allowed_services import AllowedServices
from quorate.transactions.node.coordinator.decisions import BRANCHES_MAX
from quorate.transactions.node.coordinator.dtm.records import (
    DONE,
    MIXED,
    OPS,
    REFUSED,
    UNDONE,
    DtmBranch,
    DtmRecord,
    DtmRequest,
    DtmResult,
    GetDtm,
    Kind,
    Operation,
    Options,
)
from quorate.transactions.node.node_log import NodeLog
from quorate.transactions.node.request_bodies import parsed_body, parsed_json

PREFIX = "/api/dtmsvr/"
FEATURE = "dtm's protocol"
WAIT_RESULT_S = 30.0
"""How long a request with `wait_result` waits for the end of its transaction before it gets status 425."""
WAIT_SLICE_S = 2.0
"""The length of one wait at the leader. A node that is stopping responds after at most this time."""
HEADERS_BYTES_MAX = 16_384
"""The maximum size of `branch_headers`. Servers commonly refuse more."""
HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
OWN_HEADERS = frozenset(("host", "content-length", "transfer-encoding", "connection", "upgrade", "expect"))
"""The headers that could direct a request to another virtual host, or break the connection that other calls share."""
UNSUPPORTED = {
    "prepareWorkflow": "workflows",
    **dict.fromkeys(("subscribe", "unsubscribe", "topic"), "topics"),
    **dict.fromkeys(
        ("all", "forceStop", "resetCronTime", "resetNextCronTime", "scanKV", "queryKV"), "administration; use `quorate transactions`"
    ),
}
SUCCESS = b'{"dtm_result":"SUCCESS"}'

Handler = Callable[[web.BaseRequest], Awaitable[web.Response]]
Seconds = Annotated[int, Field(ge=0, le=TIMEOUT_MS_MAX // 1000)]


class Lenient(BaseModel):
    """SDKs send unknown fields, and null for those that they have not set."""

    @model_validator(mode="before")
    @classmethod
    def _without_nulls(cls, fields: object) -> object:
        return {name: value for name, value in fields.items() if value is not None} if isinstance(fields, dict) else fields


class Step(Lenient):
    action: str = ""
    compensate: str = ""


class CustomData(Lenient):
    concurrent: bool = False
    orders: dict[int, list[int]] = Field(default_factory=dict)
    delay: Seconds = 0


class Body(Lenient):
    gid: str
    trans_type: str = ""
    protocol: str = ""
    steps: list[Step] = Field(default_factory=list, max_length=BRANCHES_MAX)
    payloads: list[str] = Field(default_factory=list, max_length=BRANCHES_MAX)
    query_prepared: str = ""
    rollback_reason: str = ""
    custom_data: str = ""
    wait_result: bool = False
    concurrent: bool = False
    timeout_to_fail: Seconds = 0
    retry_interval: Seconds = 0
    request_timeout: Seconds = 0
    retry_limit: Seconds = 0
    branch_headers: dict[str, str] = Field(default_factory=dict)
    passthrough_headers: list[str] = Field(default_factory=list)
    branch_id: str = ""
    """This and the following fields belong to registerBranch."""
    data: str = ""
    confirm: str = ""
    cancel: str = ""
    url: str = ""


class DtmApi:
    """`is_stopping` returns True once requests should no longer wait."""

    def __init__(self, node: HostingNode, allowed: AllowedServices, log: Callable[[], NodeLog], is_stopping: Callable[[], bool]) -> None:
        self._node = node
        self._allowed = allowed
        self._log = log
        self._is_stopping = is_stopping
        register = partial(self._request, Operation.REGISTER)
        self.routes: Mapping[tuple[str, str], Handler] = {
            ("GET", PREFIX + "newGid"): self._new_gid,
            ("GET", PREFIX + "query"): self._query,
            **{("POST", PREFIX + name): register for name in ("registerBranch", "registerTccBranch", "registerXaBranch")},
            **{("POST", PREFIX + each.name.lower()): partial(self._request, each) for each in Operation if each != Operation.REGISTER},
        }

    def _gid(self) -> str:
        return f"{self._node.unix_ms():012x}{token_hex(10)}"

    async def _new_gid(self, request: web.BaseRequest) -> web.Response:
        return web.json_response({"gid": self._gid(), "dtm_result": "SUCCESS"})

    async def _request(self, operation: Operation, request: web.BaseRequest) -> web.Response:
        body = await parsed_body(request, Body)
        command = await self._allowed.confirmed(partial(self._command, operation, body))
        result = await if_supported(self._log().write(command, CALL_TIMEOUT_S), FEATURE)
        if isinstance(result, Denied):
            return _failure(result.reason)
        if body.wait_result and operation in (Operation.SUBMIT, Operation.ABORT):
            return await self._result(body.gid, result.gid, operation)
        return web.Response(body=SUCCESS, content_type="application/json")

    def _command(self, operation: Operation, body: Body) -> DtmRequest:
        kind = _kind(body)
        if body.passthrough_headers:
            raise BadRequest("passthrough_headers is not supported; pass the headers in branch_headers")
        custom = parsed_json(body.custom_data, CustomData, "custom_data") if body.custom_data else NO_CUSTOM_DATA
        is_message = kind == Kind.MESSAGE
        if is_message and operation == Operation.PREPARE and not body.query_prepared:
            raise BadRequest("a prepared message needs query_prepared, the URL that tells whether its local transaction has committed")
        check_url = body.query_prepared if is_message and operation == Operation.PREPARE else ""
        options = Options(
            timeout_ms=body.timeout_to_fail * 1000,
            retry_interval_ms=body.retry_interval * 1000,
            call_timeout_ms=body.request_timeout * 1000,
            retry_limit=body.retry_limit,
            delay_ms=custom.delay * 1000 if is_message else 0,
            is_concurrent=body.concurrent if is_message else custom.concurrent,
            headers=_headers(body.branch_headers),
            check_url=check_url,
            check_service=self._service_of(check_url),
        )
        if operation == Operation.REGISTER:
            urls = (body.url, body.url) if kind == Kind.XA else (body.confirm, body.cancel)
            if not any(urls):
                raise BadRequest(f"a branch of the type {kind} needs {'url' if kind == Kind.XA else 'confirm or cancel'}")
            branches = [DtmBranch(body.branch_id, self._service_of(*urls), *urls, b"" if kind == Kind.XA else body.data.encode())]
        else:
            branches = [] if operation == Operation.ABORT or kind in (Kind.TCC, Kind.XA) else self._steps(body, custom)
        return DtmRequest(int(operation), body.gid, kind.value, self._gid(), options, branches, body.rollback_reason[:TEXT_LENGTH_MAX])

    def _steps(self, body: Body, custom: CustomData) -> list[DtmBranch]:
        if len(body.payloads) != len(body.steps):
            raise BadRequest(f"payloads must have one string for each of the {len(body.steps)} steps, got {len(body.payloads)}")
        is_saga, branches = body.trans_type == Kind.SAGA, []
        orders = _checked_orders(custom.orders, len(body.steps)) if is_saga and custom.concurrent else {}
        for index, (step, payload) in enumerate(zip(body.steps, body.payloads, strict=True)):
            urls = step.action, step.compensate if is_saga else ""
            after = bytes(sorted(set(orders.get(index, ()))))
            branches.append(DtmBranch(f"{index + 1:02}", self._service_of(*urls), *urls, payload.encode(), after))
        return branches

    def _service_of(self, *urls: str) -> str:
        """Checks the URLs that are not empty, and returns the name of the first one's service."""
        names = [self._allowed.find(url)[0] for url in urls if url]
        return names[0] if names else ""

    async def _result(self, name: str, gid: str, operation: Operation) -> web.Response:
        loop = asyncio.get_running_loop()
        until = loop.time() + WAIT_RESULT_S
        while loop.time() < until and not self._is_stopping():
            began = loop.time()
            if await self._log().dtm_decision(gid, WAIT_SLICE_S) == COMMITTED:
                return web.Response(body=SUCCESS, content_type="application/json")
            if (record := await self._record(name)) is not None and record.ended_ms:
                if record.state == MIXED:
                    return web.json_response({"message": f"the outcome is mixed, because {record.reason}"}, status=500)
                if record.state == COMMITTED or operation == Operation.ABORT:
                    return web.Response(body=SUCCESS, content_type="application/json")
                return _failure(f"the transaction was rolled back: {record.reason}")
            await asyncio.sleep(began + WAIT_SLICE_S / 10 - loop.time())  # A leader with too many waiters responds at once.
        return web.json_response({"dtm_result": "ONGOING", "message": "the transaction continues; query it by its gid"}, status=425)

    async def _record(self, name: str) -> DtmRecord | None:
        result = await if_supported(self._log().ask(GetDtm(name), CALL_TIMEOUT_S), FEATURE)
        return result.record if isinstance(result, DtmResult) else None

    async def _query(self, request: web.BaseRequest) -> web.Response:
        if not (name := request.query.get("gid", "")):
            raise BadRequest("query needs the parameter gid")
        record = await self._record(name)
        document = {"transaction": None, "branches": []} if record is None else _as_json(record)
        return web.json_response(document, headers={"Cache-Control": "no-store"})


NO_CUSTOM_DATA = CustomData()


def unsupported(path: str) -> str:
    """Explains why a path has no route."""
    feature = "JSON-RPC" if path == "/api/json-rpc" else UNSUPPORTED.get(path.removeprefix(PREFIX).partition("/")[0])
    if feature is not None:
        return f"Quorate does not support dtm's {feature}"
    return f"this port serves newGid, prepare, registerBranch, submit, abort and query under {PREFIX}; dtm's web page is not supported"


def _failure(reason: str) -> web.Response:
    return web.json_response({"dtm_result": "FAILURE", "message": reason}, status=409)


def _kind(body: Body) -> Kind:
    if body.protocol not in ("", "http"):
        raise BadRequest(f"the protocol {body.protocol!r:.40} is not supported; use http")
    if body.trans_type not in Kind:
        raise BadRequest(f"trans_type must be {', '.join(Kind)}, got {body.trans_type!r:.40}; workflows are not supported")
    return Kind(body.trans_type)


def _headers(headers: Mapping[str, str]) -> str:
    if not headers:
        return ""
    for name, value in headers.items():
        if not HEADER_NAME.fullmatch(name) or not value.replace("\t", " ").isprintable():
            raise BadRequest(f"branch_headers has the header {name!r:.80}, whose name is invalid or whose value has a control character")
    if own := sorted(name for name in headers if name.lower() in OWN_HEADERS):
        raise BadRequest(f"branch_headers must not contain {', '.join(own)}, which the node sets itself")
    if len(text := json.dumps({name.title(): value for name, value in headers.items()})) > HEADERS_BYTES_MAX:
        raise BadRequest(f"branch_headers must be at most {HEADERS_BYTES_MAX} bytes, got {len(text)}")
    return text


def _checked_orders(orders: dict[int, list[int]], step_count: int) -> dict[int, list[int]]:
    if not all(0 <= index < step_count for step, earlier in orders.items() for index in (step, *earlier)):
        raise BadRequest(f"the orders in custom_data must name steps from 0 to {step_count - 1}")
    try:
        TopologicalSorter(orders).prepare()
    except CycleError as error:
        raise BadRequest(f"the orders in custom_data have a cycle, so these steps could never begin: {error.args[1]}") from None
    return orders


def _as_json(record: DtmRecord) -> dict[str, Any]:
    transaction = {"gid": record.name, "trans_type": record.kind, "status": record.status, "protocol": "http", "quorate_gid": record.gid}
    transaction |= {"rollback_reason": record.reason, "query_prepared": record.options.check_url}
    for name, unix_ms in ("create_time", record.began_ms), ("finish_time", record.ended_ms):
        transaction[name] = datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat() if unix_ms > 0 else ""
    rows = []
    for branch, bits in zip(record.branches, record.progress, strict=True):
        statuses = "succeed" if bits & DONE else "failed" if bits & REFUSED else "prepared", "succeed" if bits & UNDONE else "prepared"
        common = {"gid": record.name, "branch_id": branch.id, "bin_data": b64encode(branch.payload).decode()}
        for op, url, status in zip(OPS[record.kind], (branch.forward_url, branch.backward_url), statuses, strict=True):
            rows += [common | {"op": op, "url": url, "status": status}] if op else []
    return {"transaction": {name: value for name, value in transaction.items() if value}, "branches": rows}
