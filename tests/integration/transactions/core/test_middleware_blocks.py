"""A block that ASGI middleware holds ends before the response starts, however the middleware is written and wherever it runs."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext, suppress
from functools import partial
from itertools import product
from pathlib import Path

import httpx
import pytest
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware
from starlette.responses import PlainTextResponse, StreamingResponse

from quorate import BadRequest
from quorate.transactions import Coordinator, Outcome, RolledBack, TransactionMiddleware, detached


@pytest.fixture
async def tx(tmp_path: Path) -> AsyncIterator[Coordinator]:
    async with Coordinator(data=tmp_path) as coordinator:
        yield coordinator


def browser(app) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app, raise_app_exceptions=False), base_url="http://shop")


def relayed(app):
    return BaseHTTPMiddleware(app, dispatch=lambda request, call_next: call_next(request))


def in_a_task(app):
    return lambda *arguments: asyncio.create_task(app(*arguments))


def with_new_headers(app):
    return lambda scope, *rest: app(scope | {"headers": [*scope["headers"]]}, *rest)


async def test_the_status_follows_the_outcome_of_the_transaction_of_any_middleware(tx: Coordinator) -> None:
    begun = []

    async def endpoint(scope, receive, send) -> None:
        if scope["path"] == "/fail":
            with suppress(LookupError):
                async with tx.begin():
                    raise LookupError
        await StreamingResponse(iter(["done"]))(scope, receive, send)

    async def atomically(work) -> None:
        async with tx.begin() as transaction:
            begun.append(transaction)
            await work()

    async def renamed(app, connection, recv, respond) -> None:
        await atomically(lambda: app(connection, recv, respond))

    async def variadic(app, *arguments) -> None:
        await atomically(partial(app, dict(arguments[0]), *arguments[1:]))

    def behind_a_relay(holding):
        app = Starlette(middleware=[Middleware(each) for each in (guarded, relayed, in_a_task, holding)])
        app.router.default = endpoint
        return app

    guarded = partial(TransactionMiddleware, coordinator=tx)
    stacks = {
        "inside": lambda holding: guarded(holding(endpoint)),
        "inside, with new headers": lambda holding: guarded(with_new_headers(holding(endpoint))),
        "inside two": lambda holding: guarded(guarded(holding(endpoint))),
        "between tasks": lambda holding: guarded(in_a_task(holding(in_a_task(endpoint)))),
        "behind a relay": behind_a_relay,
        "before a relay": lambda holding: guarded(holding(relayed(endpoint))),
    }
    for (place, stack), middleware in product(stacks.items(), [renamed, variadic]):
        async with browser(stack(partial(partial, middleware))) as client:
            results = [((await client.get(path)).status_code, begun[-1].outcome) for path in ("/", "/fail")]

        assert [(200, Outcome.COMMITTED), (500, Outcome.ROLLED_BACK)] == results, (place, middleware)


async def fail_if(is_failing: bool, tx: Coordinator) -> None:
    if is_failing:
        with suppress(LookupError):
            async with tx.begin():
                raise LookupError


async def test_the_response_waits_for_a_middleware_that_looks_like_an_independent_task(tx: Coordinator) -> None:
    async def hidden(scope, receive, send) -> None:
        async def work() -> None:
            async with tx.begin():
                await fail_if(scope["path"] == "/fail", tx)
                await PlainTextResponse("done")(scope, receive, send)

        await asyncio.create_task(work())

    async def between_relays(scope, receive, send) -> None:
        async with tx.begin():
            await fail_if(scope["path"] == "/fail", tx)
            await relayed(PlainTextResponse("done"))(scope, receive, send)

    for middleware in hidden, between_relays:
        async with browser(TransactionMiddleware(relayed(middleware), tx)) as client:
            assert [200, 500] == [(await client.get(path)).status_code for path in ("/", "/fail")]


async def test_a_stream_whose_transaction_fails_is_never_completed(tx: Coordinator) -> None:
    async def body(is_failing: bool) -> AsyncIterator[str]:
        async with tx.begin():
            await fail_if(is_failing, tx)
            yield "done"

    async def send(message) -> None:
        sent.append(message)

    for relay, headers, is_failing in product([relayed, in_a_task], [{}, {"content-length": "4"}], [False, True]):
        app, sent = TransactionMiddleware(relay(StreamingResponse(body(is_failing), headers=headers)), tx), []
        with pytest.raises(RolledBack) if is_failing else nullcontext():
            await app({"type": "http", "headers": [], "asgi": {"spec_version": "2.4"}}, asyncio.Event().wait, send)

        assert is_failing != any(not each["more_body"] or (headers and each["body"]) for each in sent[1:]), (relay, headers)


@pytest.mark.parametrize("between", [lambda app: app, in_a_task, relayed])
async def test_a_request_that_arrives_inside_a_transaction_is_refused_unless_it_joins(tx: Coordinator, between) -> None:
    transport = httpx.ASGITransport(between(TransactionMiddleware(PlainTextResponse("done"), tx)))
    async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client, tx.begin() as own:
        with pytest.raises(BadRequest, match="add TransactionMiddleware after it"):
            await client.get("/")
        with detached():
            await client.get("/")
        client.event_hooks = tx.httpx
        await client.get("/")

        assert Outcome.UNDECIDED == own.outcome


@pytest.mark.full
async def test_a_timeout_response_does_not_commit_the_unfinished_work_of_a_request(tx: Coordinator) -> None:
    async def timing_out(scope, receive, send) -> None:
        async with tx.begin() as transaction:
            await PlainTextResponse("too slow", 408)(scope, receive, send)
        outcomes.append(transaction.outcome)

    outcomes = []
    async with browser(TransactionMiddleware(timing_out, tx)) as client:
        await client.get("/")

    assert [Outcome.ROLLED_BACK] == outcomes


async def test_the_response_does_not_commit_half_of_a_task_that_has_the_scope_and_a_callback(tx: Coordinator) -> None:
    halfway, responded, outcomes = asyncio.Event(), asyncio.Event(), []

    async def audit(scope, report) -> None:
        async with tx.begin() as transaction:
            halfway.set()
            await responded.wait()
            report(transaction.outcome)

    async def endpoint(scope, receive, send) -> None:
        task = asyncio.create_task(audit(scope, outcomes.append))
        await halfway.wait()
        await PlainTextResponse("done")(scope, receive, send)
        responded.set()
        await task

    async with browser(TransactionMiddleware(endpoint, tx)) as client:
        await client.get("/")

    assert [Outcome.UNDECIDED] == outcomes
