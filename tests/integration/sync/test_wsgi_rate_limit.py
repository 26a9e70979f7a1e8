"""The WSGI rate limiting middleware, compared with the ASGI middleware."""

import sys
from wsgiref.validate import validator

import httpx
import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient
from flask import Flask

import quorate
from quorate.sync import BadRequest, DistributedRateLimiter, ManualClock, RateLimiter, RateLimitMiddleware, client_host, embedded

COMPARED = ("retry-after", "ratelimit", "ratelimit-policy")


def hello(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [b"hello"]


def browser(app, address: str = "127.0.0.1") -> httpx.Client:
    return httpx.Client(transport=httpx.WSGITransport(app, remote_addr=address), base_url="http://localhost")


@pytest.mark.parametrize("draft_headers", [False, True])
def test_the_responses_match_the_asgi_middleware(draft_headers):
    asgi = FastAPI()
    asgi.get("/")(lambda: "hello")
    asgi_limiter = quorate.RateLimiter("api", rate="2/min", clock=ManualClock())
    asgi.add_middleware(quorate.RateLimitMiddleware, limiter=asgi_limiter, key=quorate.client_host, draft_headers=draft_headers)
    wsgi = validator(
        RateLimitMiddleware(
            hello, limiter=RateLimiter("api", rate="2/min", clock=ManualClock()), key=client_host, draft_headers=draft_headers
        )
    )

    expected, actual = ([client.get("/") for _ in range(3)] for client in (TestClient(asgi), browser(wsgi)))

    assert [200, 200, 429] == [response.status_code for response in actual]
    assert [list(map(each.headers.get, COMPARED)) for each in expected] == [list(map(each.headers.get, COMPARED)) for each in actual]
    assert draft_headers == ("ratelimit" in actual[0].headers)
    assert (expected[2].text, dict(expected[2].headers)) == (actual[2].text, dict(actual[2].headers))


def test_two_flask_applications_share_a_distributed_limit(tmp_path):
    with embedded(tmp_path) as client:
        served, browsers = [], []
        for _ in range(2):
            app = Flask(__name__)
            app.get("/")(lambda: served.append(1) or "hello")
            app.wsgi_app = RateLimitMiddleware(
                app.wsgi_app, limiter=DistributedRateLimiter("api", rate="3/hour", on=client, mode="strict"), key=client_host
            )
            browsers.append(browser(app))

        assert [200, 200, 200, 429] == [each.get("/").status_code for each in browsers * 2]
        assert 3 == len(served)


def test_each_client_network_has_its_own_limit():
    app = RateLimitMiddleware(hello, limiter=RateLimiter("api", rate="1/hour"), key=client_host)
    addresses = ["192.0.2.7", "::ffff:192.0.2.7", "2001:db8::1", "2001:db8::2", "2001:db8:1::1"]

    assert [200, 429, 200, 429, 200] == [browser(app, address).get("/").status_code for address in addresses]
    assert "" == client_host({})


def test_a_request_without_a_key_is_exempt():
    app = RateLimitMiddleware(
        hello, limiter=RateLimiter("api", rate="1/hour"), key=lambda environ: None if environ["PATH_INFO"] == "/health" else ""
    )

    assert [200, 200, 429, 200] == [browser(app).get(path).status_code for path in ("/health", "/", "/", "/health")]
    assert b"" == browser(app).head("/").content


def test_an_error_response_passes_its_exc_info_to_the_server():
    def failing(environ, start_response):
        try:
            raise LookupError("no such page")
        except LookupError:
            start_response("500 Internal Server Error", [], sys.exc_info())
        return []

    with pytest.raises(LookupError):
        browser(RateLimitMiddleware(failing, limiter=RateLimiter("api", rate="1/hour"), key=client_host, draft_headers=True)).get("/")


def test_asynchronous_arguments_are_refused():
    with pytest.raises(BadRequest, match="limiter must be synchronous"):
        RateLimitMiddleware(hello, limiter=quorate.DistributedRateLimiter("api", rate="1/s", on=quorate.InMemoryBackend()), key=client_host)
    with pytest.raises(BadRequest, match="app must be a plain function"):
        RateLimitMiddleware(FastAPI(), limiter=RateLimiter("api", rate="1/s"), key=client_host)
