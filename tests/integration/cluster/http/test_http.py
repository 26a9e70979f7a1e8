"""A node's probes and metrics, over real HTTP on loopback."""

import asyncio
import json
import sys
import threading
from collections.abc import AsyncIterator, Iterable, Iterator
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from prometheus_client.parser import text_string_to_metric_families
from structlog.testing import capture_logs

from quorate.cluster.http.guard import HttpGuard
from quorate.cluster.http.samples import Distribution, Sample
from quorate.cluster.http.server import AdminServer
from quorate.errors import BadRequest, QuorateError, Unavailable
from tests.support.waiting import PATIENCE_S, until


class ScriptedAdminServer:
    """An admin server whose node returns scripted responses."""

    def __init__(self) -> None:
        self.health = (True, "")
        self.readiness = (False, "no leader is known")
        self.values: list[Sample] = []
        self.error: QuorateError = BadRequest("no such order")
        self.server = AdminServer(
            lambda: self.health, lambda: self.readiness, self._samples, routes=lambda: [web.get("/order", self._fail)]
        )

    async def _fail(self, request: web.Request) -> web.Response:
        raise self.error

    def _samples(self) -> Iterator[Sample]:
        yield from self.values

    async def get(self, path: str) -> tuple[int, str]:
        async with aiohttp.ClientSession() as session, session.get(f"http://{self.server.address}{path}") as answer:
            return answer.status, await answer.text()


@pytest.fixture
async def asked() -> AsyncIterator[ScriptedAdminServer]:
    made = ScriptedAdminServer()
    await made.server.listen("127.0.0.1:0")
    yield made
    await made.server.close()


@pytest.mark.full
async def test_an_idle_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.http.server.IDLE_S_MAX", 1.0)
    server = ScriptedAdminServer().server
    await server.listen("127.0.0.1:0")
    await server.start_application()
    reader, writer = await asyncio.open_connection(*server.address.split(":"))
    writer.write(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await asyncio.wait_for(reader.read(), PATIENCE_S)

    assert reader.at_eof()
    writer.close()
    await server.close()


async def test_health_returns_a_status_code_and_a_reason_for_failures(asked: ScriptedAdminServer) -> None:
    assert (200, '{"alive": true}') == await asked.get("/health")

    asked.health = (False, "the log failed")

    assert (503, '{"alive": false, "detail": "the log failed"}') == await asked.get("/health")


async def test_readiness_is_a_status_code_and_a_reason(asked: ScriptedAdminServer) -> None:
    assert (503, '{"ready": false, "detail": "no leader is known"}') == await asked.get("/ready")

    asked.readiness = (True, "")

    assert (200, '{"ready": true, "detail": ""}') == await asked.get("/ready")


async def test_samples_of_one_name_become_one_family_of_their_kind(asked: ScriptedAdminServer) -> None:
    asked.values = [
        ("quorate_peer_up", "gauge", "whether", {"peer": "n2"}, 1),
        ("quorate_turns", "counter", "how many", {"group": "default"}, 42),
        ("quorate_peer_up", "gauge", "whether", {"peer": 'a "quoted" one'}, 0),
    ]
    status, text = await asked.get("/metrics")
    families = {family.name: family for family in text_string_to_metric_families(text)}

    assert 200 == status
    assert ("gauge", "whether") == (families["quorate_peer_up"].type, families["quorate_peer_up"].documentation)
    assert [({"peer": "n2"}, 1.0), ({"peer": 'a "quoted" one'}, 0.0)] == [
        (sample.labels, sample.value) for sample in families["quorate_peer_up"].samples
    ]
    assert [("quorate_turns_total", 42.0)] == [(sample.name, sample.value) for sample in families["quorate_turns"].samples]


async def test_metrics_are_read_in_the_event_loop_and_rendered_outside_it(
    asked: ScriptedAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads: list[threading.Thread] = []

    def render(samples: Iterable[Sample]) -> bytes:
        threads.append(threading.current_thread())
        asked.values.clear()
        return b"%d" % len(list(samples))

    monkeypatch.setattr("quorate.cluster.http.application.exposition", render)
    asked.values = [("quorate_up", "gauge", "whether", {}, 1)]

    assert (200, "1") == await asked.get("/metrics")
    assert threading.current_thread() not in threads


async def test_a_histogram_counts_all_values_up_to_each_bound(asked: ScriptedAdminServer) -> None:
    asked.values = [("quorate_wait_seconds", "histogram", "how long", {}, Distribution([0.1, 2.5], [3, 0, 2], 9.5))]
    [family] = text_string_to_metric_families((await asked.get("/metrics"))[1])

    expected = [("_bucket", "0.1", 3), ("_bucket", "2.5", 3), ("_bucket", "+Inf", 5), ("_count", None, 5), ("_sum", None, 9.5)]
    assert expected == [(each.name.removeprefix("quorate_wait_seconds"), each.labels.get("le"), each.value) for each in family.samples]


@pytest.mark.parametrize(("error", "status"), [(BadRequest("no such order"), 400), (Unavailable("no leader"), 503)])
async def test_an_error_in_an_additional_route_is_returned_as_json(asked: ScriptedAdminServer, error: QuorateError, status: int) -> None:
    asked.error = error
    reported = {"error": {"code": error.code, "message": error.message, "definite": True}}

    assert (status, json.dumps(reported)) == await asked.get("/order")


async def test_an_unknown_path_is_not_found(asked: ScriptedAdminServer) -> None:
    status, _ = await asked.get("/")

    assert 404 == status


async def test_a_port_in_use_is_an_error_at_once(asked: ScriptedAdminServer) -> None:
    other = AdminServer(lambda: (True, ""), lambda: (True, ""), list)
    with pytest.raises(OSError, match="address already in use"):
        await other.listen(asked.server.address)
    await other.close()


# Before aiohttp is loaded


async def exchange(server: AdminServer, *pieces: bytes) -> bytes:
    """Sends a request piece by piece, each once the server has read the one before, and returns everything until the server closes."""
    reader, writer = await asyncio.open_connection(*server.address.split(":"))
    try:
        sent = b""
        for piece in pieces[:-1]:
            writer.write(piece)
            sent += piece
            await until(lambda sent=sent: any(connection._received == sent for connection in server._accepted))
        writer.write(pieces[-1])
        return await reader.read()
    finally:
        writer.close()


@pytest.mark.parametrize("path", ["/health", "/ready"])
async def test_a_probe_gets_the_same_answer_before_and_after_the_application_is_loaded(asked: ScriptedAdminServer, path: str) -> None:
    async def probe() -> tuple[int, str, bytes]:
        async with aiohttp.ClientSession() as session, session.get(f"http://{asked.server.address}{path}") as answer:
            return answer.status, answer.headers["Content-Type"], await answer.read()

    before = await probe()
    assert asked.server._runner is None
    await asked.get("/metrics")

    assert asked.server._runner is not None
    assert before == await probe()


async def test_a_probe_that_arrives_line_by_line_does_not_load_the_application(asked: ScriptedAdminServer) -> None:
    answer = await exchange(asked.server, b"GET /health HTTP/1.0\r\n", b"Host: localhost\r\n", b"\r\n")

    assert answer.startswith(b"HTTP/1.1 200 OK\r\n")
    assert asked.server._runner is None


@pytest.mark.parametrize(
    ("pieces", "status"),
    [
        ((b"HEAD /health HTTP/1.0\r\n\r\n",), b"200"),
        ((b"GET /health?verbose HTTP/1.0\r\n\r\n",), b"200"),
        ((b"GET /health HTTP/1.0\r\n", b"Cookie: " + b"x" * 5000 + b"\r\n\r\n"), b"200"),
        ((b"GET /healthy HTTP/1.0\r\nHost: localhost\r\n\r\n",), b"404"),
        ((b"not HTTP at all\r\n\r\n",), b"400"),
    ],
    ids=["HEAD", "query", "long", "other path", "malformed"],
)
async def test_any_other_request_reaches_the_application_whole(
    asked: ScriptedAdminServer, pieces: tuple[bytes, ...], status: bytes
) -> None:
    assert status == (await exchange(asked.server, *pieces)).split()[1]
    assert asked.server._runner is not None


async def test_a_silent_connection_is_closed_before_the_application_is_loaded(
    asked: ScriptedAdminServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.cluster.http.server.IDLE_S_MAX", 0.01)

    assert b"" == await exchange(asked.server, b"")


SLOW_MODULE = "module_of_slow_routes"


@pytest.fixture
async def slow(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[tuple[AdminServer, threading.Event]]:
    """A server with a module whose import waits for the event."""
    may_finish = threading.Event()
    monkeypatch.setattr(threading, "may_finish", may_finish, raising=False)
    monkeypatch.syspath_prepend(tmp_path)
    code = "import threading\nassert threading.current_thread() is not threading.main_thread()\nthreading.may_finish.wait()\n"
    (tmp_path / f"{SLOW_MODULE}.py").write_text(code)
    server = AdminServer(lambda: (True, ""), lambda: (True, ""), list, modules=[SLOW_MODULE])
    await server.listen("127.0.0.1:0")
    yield server, may_finish
    may_finish.set()
    await server.close()
    await asyncio.get_running_loop().shutdown_default_executor()
    sys.modules.pop(SLOW_MODULE, None)


async def test_requests_wait_for_the_imports_while_probes_are_answered(slow: tuple[AdminServer, threading.Event]) -> None:
    server, may_finish = slow
    scrapes = asyncio.gather(*(exchange(server, b"GET /metrics HTTP/1.0\r\n\r\n") for _ in range(3)))
    await until(lambda: 3 == len(server._waiting()))

    assert b"200" == (await exchange(server, b"GET /ready HTTP/1.0\r\n\r\n")).split()[1]
    may_finish.set()
    assert [b"200"] * 3 == [answer.split()[1] for answer in await scrapes]


async def test_closing_during_the_imports_closes_the_waiting_connections(slow: tuple[AdminServer, threading.Event]) -> None:
    server, _ = slow
    scrape = asyncio.create_task(exchange(server, b"GET /metrics HTTP/1.0\r\n\r\n"))
    await until(server._waiting)
    await server.close()

    assert b"" == await scrape


async def test_a_failure_to_load_the_routes_is_reported_and_the_next_request_tries_again(asked: ScriptedAdminServer) -> None:
    def fail() -> list[web.RouteDef]:
        raise OSError("too many open files")

    routes, asked.server._routes = asked.server._routes, fail
    assert (503, "the HTTP routes cannot be loaded: OSError: too many open files") == await asked.get("/metrics")

    asked.server._routes = routes
    assert (200, "") == await asked.get("/metrics")


async def test_where_users_are_required_only_the_log_says_why_the_routes_cannot_be_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(HttpGuard, "requires_users", True)
    server = AdminServer(lambda: (True, ""), lambda: (True, ""), list, modules=["a_missing_module"])
    await server.listen("127.0.0.1:0")
    with capture_logs() as lines:
        answer = await exchange(server, b"GET /metrics HTTP/1.0\r\n\r\n")
    await server.close()

    assert b"503" == answer.split()[1]
    assert b"a_missing_module" not in answer
    assert ["ModuleNotFoundError: No module named 'a_missing_module'"] == [line["problem"] for line in lines]
