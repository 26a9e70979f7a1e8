"""The WSGI `TransactionMiddleware` and the hooks of httpx and requests, with real HTTP servers and XA branches in PostgreSQL."""

import asyncio
import io
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context
from functools import partial
from wsgiref.util import FileWrapper
from wsgiref.validate import validator

import httpx
import pytest
import requests
from flask import Flask, abort, g, redirect, request, stream_with_context
from requests.auth import HTTPDigestAuth
from sqlalchemy import text
from werkzeug.test import create_environ

from quorate import transactions as aio
from quorate.sync import BadRequest, ServiceClient, embedded
from quorate.sync.transactions import Closed, Coordinator, NotJoined, RolledBack, TransactionMiddleware, detached
from quorate.transactions.application.core.current import current
from quorate.transactions.model.header import HEADER
from tests.support.databases import postgresql
from tests.support.sync.wsgi import serving
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["postgresql"]

TEXT = [("Content-Type", "text/plain")]


class Shop:
    """A service and its caller, each with a coordinator of its own. A duplicate order fails only when its transaction is prepared."""

    def __init__(self, client, url: str) -> None:
        self.caller, self.service = Coordinator(client, service="shop"), Coordinator(client, service="shop")
        self.database = self.service.database("shop", url, mode="xa")

    def order(self, number: int) -> None:
        with self.database.session() as session:
            session.execute(text("INSERT INTO orders VALUES (:number)"), {"number": number})

    def orders(self) -> list[int]:
        """Returns the committed orders, once no branch holds a lock on the table."""
        with self.database.engine.begin() as connection:
            connection.execute(text(f"SET LOCAL lock_timeout = '{PATIENCE_S}s'; LOCK TABLE orders"))
            return list(connection.scalars(text("SELECT number FROM orders ORDER BY number")))

    def flask(self) -> Flask:
        app = Flask(__name__)
        app.logger.disabled = True
        app.wsgi_app = TransactionMiddleware(app.wsgi_app, coordinator=self.service)
        return app


@pytest.fixture(scope="module")
def running_shop(postgresql, tmp_path_factory) -> Iterator[Shop]:
    name = asyncio.run(postgresql.new_database())
    asyncio.run(postgresql.execute("CREATE TABLE orders (number int UNIQUE DEFERRABLE INITIALLY DEFERRED)", database=name))
    with embedded(tmp_path_factory.mktemp("coordinator")) as client:
        shop = Shop(client, postgresql.url(name, "psycopg"))
        with shop.caller, shop.service:
            yield shop


@pytest.fixture
def shop(running_shop: Shop) -> Shop:
    with running_shop.database.engine.begin() as connection:
        connection.execute(text("TRUNCATE orders"))
    return running_shop


def requests_session(coordinator=Coordinator) -> requests.Session:
    session = coordinator.requests()
    session.trust_env = False
    return session


def httpx_client(coordinator=Coordinator) -> httpx.Client:
    return httpx.Client(event_hooks=coordinator.httpx, follow_redirects=True, trust_env=False, verify=False, timeout=PATIENCE_S)


@pytest.fixture(params=[requests_session, httpx_client])
def http(request):
    with request.param() as client:
        yield client


@contextmanager
def url_of(app) -> Iterator[str]:
    with serving(app) as address:
        yield f"http://{address}"


@pytest.fixture
def url(shop: Shop) -> Iterator[str]:
    app = shop.flask()

    @app.post("/<int:number>")
    def order(number: int):
        if "next" in request.args:
            return redirect(request.args["next"], 307)
        shop.order(number)
        if "crash" in request.args:
            raise LookupError("the second half of the work is missing")
        if "refuse" in request.args:
            with shop.service.begin():
                abort(409)
        return "ordered"

    with url_of(app) as url:
        yield url


@pytest.mark.full
def test_the_work_of_a_flask_service_commits_and_rolls_back_with_its_caller(shop, http, url):
    with shop.caller.begin():
        assert "ordered" == http.post(f"{url}/1?next=/2").text
    with pytest.raises(LookupError), shop.caller.begin():
        assert "ordered" == http.post(f"{url}/3?next=/4").text
        raise LookupError
    with pytest.raises(RolledBack, match="voted no"), shop.caller.begin():
        assert [200, 500] == [http.post(f"{url}/{number}").status_code for number in (5, 6)]  # XA allows one writing request.

    assert [2] == shop.orders()


@pytest.mark.parametrize(("path", "status"), [("/2?crash", 500), ("/2?refuse", 409), ("/1", 200)])
def test_a_service_votes_no_after_an_exception_that_flask_handles_or_a_failed_prepare(shop, http, url, path, status):
    with shop.service.begin():
        shop.order(1)

    with pytest.raises(RolledBack, match="voted no"), shop.caller.begin():
        assert status == http.post(url + path).status_code

    assert [1] == shop.orders()


def test_a_service_without_the_middleware_fails_the_transaction_even_if_the_error_is_caught(shop, http):
    app = Flask(__name__)
    app.post("/")(lambda: request.headers.get(HEADER, "none"))

    with url_of(app) as url:
        with pytest.raises(RolledBack, match="did not join"), shop.caller.begin(), pytest.raises(NotJoined, match=url):
            http.post(url)
        assert "none" == http.post(url).text


@pytest.mark.full
def test_a_compensation_can_use_the_client_of_the_steps_and_begin_a_transaction(shop, http, tmp_path):
    coordinator, app, seen = Coordinator(data=tmp_path, service="shop"), shop.flask(), []
    app.get("/")(lambda: request.headers.get(HEADER, "no header"))

    @coordinator.action
    def book() -> None: ...

    @book.cancel
    def compensate() -> None:
        with coordinator.begin() as own:
            coordinator.send("refunds", 1)
        coordinator.send("refunds", 2)
        seen.extend([own.outcome.value, http.get(url).text])

    with url_of(app) as url, coordinator:
        with pytest.raises(LookupError), coordinator.begin():
            book()
            raise LookupError

        assert ["committed", "no header"] == seen


def test_a_call_after_the_timeout_is_not_sent(shop, http, url):
    with pytest.raises(RolledBack, match="timed out"), shop.caller.begin(timeout=0.01) as transaction:
        wait_until(lambda: transaction._block._channel.is_cancelled)
        with pytest.raises(RolledBack):
            http.post(f"{url}/1")


def test_an_invalid_header_gets_status_400(url):
    response = requests_session().post(f"{url}/1", headers={HEADER: "nonsense"})

    assert (400, True) == (response.status_code, "32 hexadecimal digits" in response.text)


def test_requests_keeps_its_adapters_and_authentication(shop):
    app = shop.flask()

    @app.post("/<int:number>")
    def order(number: int):
        with shop.database.session() as session:  # A branch that is not voted on would fail the commit.
            session.execute(text("SELECT 1"))
        if not request.authorization:
            return "", 401, {"WWW-Authenticate": 'Digest realm="shop", nonce="1"'}
        shop.order(number)
        return ""

    with serving(app) as address:
        http = shop.caller.requests(requests_session())
        http.auth = HTTPDigestAuth("ada", "secret")
        http.mount("http://shop/", ServiceClient("shop", on=[address]).requests())
        prepared = http.prepare_request(requests.Request("POST", "http://shop/1"))
        with shop.caller.begin():
            assert 200 == http.send(prepared).status_code

    assert ([1], False) == (shop.orders(), HEADER in prepared.headers)


@pytest.fixture
def url_with_teardown(shop: Shop) -> Iterator[str]:
    """Serves an application that opens its transaction in `before_request` and ends it in `teardown_request`."""
    app = shop.flask()

    @app.before_request
    def begin() -> None:
        g.blocks = ExitStack()
        g.blocks.enter_context(shop.service.begin())
        g.session = g.blocks.enter_context(shop.database.session())

    @app.teardown_request
    def end(error: BaseException | None) -> None:
        if "forget" not in request.args:
            g.blocks.__exit__(error and type(error), error, None)

    @app.post("/<int:number>")
    def order(number: int):
        g.session.execute(text("INSERT INTO orders VALUES (:number)"), {"number": number})
        return "ordered"

    with url_of(app) as url:
        yield url


def test_a_block_that_would_end_in_a_teardown_function_is_refused(shop, url_with_teardown):
    http = requests_session()

    assert 500 == http.post(f"{url_with_teardown}/1").status_code
    with pytest.raises(RolledBack), shop.caller.begin():
        http.post(f"{url_with_teardown}/2")
    assert [] == shop.orders()


def test_a_block_that_is_left_open_is_rolled_back_and_fails_the_request(shop, url_with_teardown):
    http = requests_session()

    assert 500 == http.post(f"{url_with_teardown}/1?forget").status_code
    with pytest.raises(NotJoined), shop.caller.begin():
        http.post(f"{url_with_teardown}/2?forget")
    assert [] == shop.orders()


def test_a_generator_that_yields_inside_a_block_is_refused_and_leaves_the_thread_clean(shop):
    closed = []

    def app(environ, start_response):
        try:
            with shop.service.begin():
                shop.order(1)
                start_response("200 OK", TEXT)
                yield b"ordered"
        finally:
            closed.append(True)

    with pytest.raises(BadRequest, match="still open when the response started"):
        TransactionMiddleware(app, shop.service)(create_environ(), lambda *_: pytest.fail("the response has started"))

    assert (None, [True], []) == (current.get(), closed, shop.orders())


@pytest.mark.parametrize("style", ["generator", "write", "empty"])
def test_every_style_of_wsgi_application_votes(shop, style):
    def generator(environ, start_response):
        start_response("200 OK", TEXT)
        shop.order(1)
        yield b"ord"
        yield b"ered"

    def write(environ, start_response):
        send = start_response("200 OK", TEXT)
        shop.order(1)
        send(b"ord")
        return [b"ered"]

    def empty(environ, start_response):
        shop.order(1)
        start_response("200 OK", TEXT)
        yield from ()

    app = validator(TransactionMiddleware(validator(locals()[style]), shop.service))
    with url_of(app) as url, shop.caller.begin():
        assert ("" if style == "empty" else "ordered") == requests_session().get(url).text

    assert [1] == shop.orders()


def test_a_streaming_body_runs_after_the_vote_and_cannot_add_work(shop):
    app = shop.flask()

    @app.get("/")
    def stream():
        def body() -> Iterator[str]:
            with pytest.raises(Closed):
                shop.order(2)
            with pytest.raises(Closed), shop.service.begin():
                pass
            with detached(), shop.service.begin():
                yield request.path
                shop.order(3)

        shop.order(1)
        return stream_with_context(body())

    with url_of(app) as url, pytest.raises(LookupError), shop.caller.begin():
        assert "/" == requests_session().get(url).text
        raise LookupError

    assert [3] == shop.orders()


@pytest.mark.parametrize("place", ["body", "outer middleware"])
def test_a_commit_that_fails_after_the_status_aborts_the_body_even_if_it_has_a_length(shop, place):
    app = shop.flask()

    def atomically(chunks) -> Iterator[bytes]:
        with shop.service.begin():
            shop.order(1)
            yield from chunks()

    @app.get("/")
    def stream():
        return atomically(lambda: [b"ord", b"ered"]) if place == "body" else "ordered", {"Content-Length": "7"}

    def get() -> bytes:
        """Returns the body, and asserts that a client cannot have considered it complete before the application did."""
        headers, received = {}, b""
        call = partial(app, create_environ(), lambda status, sent, exc_info=None: headers.update(sent))
        for chunk in call() if place == "body" else atomically(call):
            received += chunk
            assert str(len(received)) != headers.get("Content-Length") or current.get() is None
        return received

    assert b"ordered" == get()
    with pytest.raises(RolledBack):
        get()
    assert [1] == shop.orders()


def test_a_request_that_has_failed_the_transaction_of_an_outer_middleware_does_not_succeed(shop):
    def app(environ, start_response):
        with pytest.raises(LookupError), shop.service.begin():
            raise LookupError
        start_response("200 OK", TEXT)
        return [b"ordered"]

    with pytest.raises(RolledBack), shop.service.begin():
        serve(shop, app, False, lambda *_: pytest.fail("the response has started"))


@pytest.mark.parametrize("is_late", [False, True])
def test_exc_info_before_the_first_chunk_replaces_the_response_and_votes_no(shop, is_late):
    def app(environ, start_response):
        def fail() -> Iterator[bytes]:
            try:
                raise LookupError
            except LookupError:
                start_response("404 Not Found", TEXT, sys.exc_info())
            yield b"missing"

        shop.order(1)
        start_response("200 OK", TEXT)
        return fail() if is_late else list(fail())

    with url_of(TransactionMiddleware(app, shop.service)) as url, pytest.raises(RolledBack, match="voted no"), shop.caller.begin():
        assert 404 == requests_session().get(url).status_code

    assert [] == shop.orders()


def serve(shop: Shop, app, is_joined: bool, start_response=lambda *_: None):
    """Calls the middleware as a server would, and returns the iterable."""
    environ = create_environ(headers={HEADER: "0" * 32} if is_joined else {}) | {"wsgi.file_wrapper": FileWrapper}
    return TransactionMiddleware(app, shop.service)(environ, start_response)


@pytest.mark.parametrize("is_joined", [False, True])
def test_exc_info_after_the_first_chunk_reaches_the_server(shop, is_joined):
    def app(environ, start_response):
        start_response("200 OK", TEXT)
        yield b"half"
        start_response("500 Internal Server Error", TEXT, (LookupError, LookupError(), None))

    reported = []
    list(serve(shop, app, is_joined, lambda status, headers, exc_info: reported.append(exc_info and exc_info[0])))

    assert [None, LookupError] == reported


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("body", [[b"text"], FileWrapper(io.BytesIO())])
def test_the_server_gets_a_list_or_a_file_wrapper_unchanged(shop, is_joined, body):
    assert body is serve(shop, lambda _, start_response: (start_response("200 OK", TEXT), body)[1], is_joined)


@pytest.mark.parametrize("is_joined", [False, True])
def test_a_disconnect_closes_the_body_and_rolls_back_its_transaction(shop, is_joined):
    def body() -> Iterator[bytes]:
        with detached(), shop.service.begin():
            shop.order(1)
            yield b"half"

    def request_and_disconnect() -> None:
        response = serve(shop, lambda _, start_response: (start_response("200 OK", TEXT), chunks)[1], is_joined)
        next(iter(response))
        response.close()
        assert None is current.get(), "the next request of this thread would find the transaction"

    chunks = body()
    Context().run(request_and_disconnect)

    assert [] == shop.orders()


def test_arguments_of_the_other_api_are_refused(shop):
    with pytest.raises(BadRequest, match="coordinator must be asynchronous"):
        aio.TransactionMiddleware(asyncio.sleep, shop.service)
    with pytest.raises(BadRequest, match="coordinator must be synchronous"):
        TransactionMiddleware(print, aio.Coordinator(service="shop"))
    with pytest.raises(BadRequest, match="app must be a plain function"):
        TransactionMiddleware(asyncio.sleep, shop.service)
    with pytest.raises(BadRequest, match=r"must be a requests\.Session"):
        shop.caller.requests(requests)


def votes_no(environ, start_response):
    start_response("200 OK", [(HEADER, f"{environ['HTTP_QUORATE_TRANSACTION'].partition(';')[0]}; failed=1")])
    return []


@pytest.mark.parametrize(
    "make", [requests_session, pytest.param(httpx_client, marks=pytest.mark.full), partial(httpx_client, aio.Coordinator)]
)
async def test_a_synchronous_client_propagates_an_asyncio_transaction_from_a_thread_and_refuses_to_block_its_loop(make, tmp_path):
    with url_of(votes_no) as url, make() as http:
        async with aio.Coordinator(data=tmp_path, service="shop") as coordinator:
            with pytest.raises(RolledBack, match="voted no"):
                async with coordinator.begin():
                    with pytest.raises(BadRequest, match="would block the event loop"):
                        http.post(url)
                    await asyncio.to_thread(http.post, url)


def test_an_asynchronous_client_propagates_a_synchronous_transaction(shop, url):
    async def post() -> None:
        async with httpx.AsyncClient(event_hooks=aio.Coordinator.httpx, trust_env=False, verify=False, timeout=PATIENCE_S) as http:
            await http.post(f"{url}/1")

    with shop.caller.begin():
        asyncio.run(post(), debug=True)  # In debug mode, asyncio detects the use of another loop's objects.

    assert [1] == shop.orders()


@pytest.mark.full
@pytest.mark.parametrize("length", [None, 7, 5, 3, 0])
def test_a_client_never_gets_the_complete_body_of_a_stream_that_rolls_back(shop, length):
    app = shop.flask()

    def body() -> Iterator[bytes]:
        with shop.service.begin():
            shop.order(1)
            yield from [b"ord", b"ered"]
            raise LookupError

    app.get("/")(lambda: (body(), {} if length is None else {"Content-Length": str(length)}))
    with serving(app) as address, pytest.raises((httpx.RemoteProtocolError, httpx.HTTPStatusError)):
        httpx.get(f"http://{address}/").raise_for_status()

    assert [] == shop.orders()
