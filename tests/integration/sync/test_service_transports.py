"""`ServiceClient.httpx` and `ServiceClient.requests` behave alike, against real HTTP servers."""

import gc
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from io import BytesIO

import httpx
import pytest
import requests
from urllib3 import HTTPResponse

from quorate.sync import BadRequest, Balancer, BreakerOpen, CircuitBreaker, ServiceClient
from tests.support.company_certificates import issue, save
from tests.support.forks import in_child
from tests.support.ports import reserved_address
from tests.support.sync.wsgi import SHUTDOWN_POLL_S
from tests.support.waiting import PATIENCE_S, doubling

BROKEN = (httpx.TransportError, requests.RequestException)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Instance

    def do_GET(self) -> None:
        self.read_body()
        self.server.seen.append(self.headers)
        if self.path == "/hang":
            self.server.proceed.wait(PATIENCE_S)
        if self.server.status is None or self.path == "/hang":
            self.close_connection = True
        elif self.path == "/login":
            self.respond(302, b"", {"Location": "/", "Set-Cookie": "user=ada"})
        elif self.path in ("/slow", "/broken"):
            self.respond(200, b"first", {"Content-Length": "9", "Connection": "close"})
            if self.path == "/slow":
                self.server.proceed.wait(PATIENCE_S)
                self.wfile.write(b"last")
        else:
            self.respond(self.server.status, str(self.client_address[1]).encode(), {})

    do_POST = do_PUT = do_GET  # noqa: N815

    def read_body(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        while "Transfer-Encoding" in self.headers and self.rfile.read(int(self.rfile.readline(), 16) + 2) != b"\r\n":
            pass

    def respond(self, status: int, body: bytes, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def handle(self) -> None:
        with suppress(OSError):
            super().handle()

    def log_message(self, *_: object) -> None:
        pass


class Instance(ThreadingHTTPServer):
    """A server with keep-alive that responds with the client's port. If `status` is None, it disconnects instead of responding."""

    def __init__(self, status: int | None, tls: ssl.SSLContext | None) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.status, self.seen, self.proceed = status, [], threading.Event()
        self.address = f"127.0.0.1:{self.server_port}"


@pytest.fixture
def start():
    with ExitStack() as running:

        def start(status: int | None = 200, tls: ssl.SSLContext | None = None) -> Instance:
            instance = running.enter_context(Instance(status, tls))
            threading.Thread(target=instance.serve_forever, args=(SHUTDOWN_POLL_S,)).start()
            running.callback(instance.shutdown)
            running.callback(instance.proceed.set)
            return instance

        yield start


class Httpx:
    def __init__(self, service: ServiceClient, authority: str | None = None) -> None:
        tls = ssl.create_default_context(cafile=authority) if authority else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.client = httpx.Client(transport=service.httpx(lambda: httpx.HTTPTransport(verify=tls)), follow_redirects=True, timeout=None)

    def request(self, method: str, url: str, body=None, **options):
        return self.client.request(method, url, content=body, **options)

    @contextmanager
    def stream(self, url: str) -> Iterator[Iterator[bytes]]:
        with self.client.stream("GET", url) as response:
            yield response.iter_bytes()


class Requests:
    def __init__(self, service: ServiceClient, authority: str | None = None) -> None:
        self.client = requests.Session()
        self.client.trust_env, self.client.verify = False, authority or True
        for scheme in ("http://", "https://"):
            self.client.mount(scheme, service.requests())

    def request(self, method: str, url: str, body=None, **options):
        return self.client.request(method, url, data=body, **options)

    @contextmanager
    def stream(self, url: str) -> Iterator[Iterator[bytes]]:
        with self.client.get(url, stream=True) as response:
            yield response.iter_content(1)


@pytest.fixture(params=[Httpx, Requests])
def library(request):
    return request.param


def billing(*instances: Instance | str, **options) -> ServiceClient:
    addresses = [getattr(each, "address", each) for each in instances]
    return ServiceClient("billing", on=addresses, balancer=Balancer(policy="round-robin"), **options)


def in_flight(service: ServiceClient) -> int:
    return sum(member.in_flight for member in service.balancer._members.values())


def fragile(name: str) -> CircuitBreaker:
    return CircuitBreaker(name, minimum=1)


def test_requests_are_balanced_and_keep_the_service_name(library, start):
    instances = start(), start()
    service = billing(*instances)
    http = library(service)

    responses = [http.request("GET", "http://billing/invoices") for _ in range(4)]

    assert [["billing"] * 2] * 2 == [[headers["Host"] for headers in each.seen] for each in instances]
    assert {"http://billing/invoices"} == {str(response.url) for response in responses}
    assert 2 == len({response.text for response in responses}), "each instance has one connection"
    assert 0 == in_flight(service)


def test_other_hosts_pass_through(library, start):
    instance, other = start(), start(503)

    assert 503 == library(billing(instance)).request("GET", f"http://{other.address}/").status_code
    assert ([], [other.address]) == (instance.seen, [headers["Host"] for headers in other.seen])


def test_redirects_and_cookies_see_the_service_name(library, start):
    instances = start(), start()

    response = library(billing(*instances)).request("GET", "http://billing/login")

    assert "http://billing/" == str(response.url)
    assert {(None,), ("user=ada",)} == {tuple(headers["Cookie"] for headers in each.seen) for each in instances}


def test_a_post_is_retried_after_a_refused_connection(library, start):
    instance = start()
    http = library(billing(reserved_address(), instance))

    assert [200, 200] == [http.request("POST", "http://billing/", b"pay").status_code for _ in range(2)]


@pytest.mark.parametrize(("method", "is_streamed", "count"), [("PUT", False, 2), ("PUT", True, 1), ("POST", False, 1)])
@pytest.mark.parametrize("status", [None, 503])
def test_a_request_that_was_sent_is_retried_only_if_it_is_repeatable(library, start, method, is_streamed, count, status):
    instances = start(status), start(status)
    service = billing(*instances, attempts=2)
    body = iter([b"pay"]) if is_streamed else b"pay"

    if status is None:
        with pytest.raises(BROKEN):
            library(service).request(method, "http://billing/", body)
    else:
        response = library(service).request(method, "http://billing/", body)
        assert (503, True) == (response.status_code, response.text.isdigit())

    assert count == sum(len(each.seen) for each in instances)
    assert 0 == in_flight(service)


def test_a_streamed_body_keeps_the_instance_in_use_until_it_is_read_or_closed(library, start):
    instance = start()
    service = billing(instance, breaker=fragile)
    http = library(service)

    with http.stream("http://billing/slow") as body:
        next(body)
        assert 1 == in_flight(service)
    assert 0 == in_flight(service)
    with http.stream("http://billing/slow") as body:
        instance.proceed.set()
        assert b"firstlast" == b"".join(body)
        assert 0 == in_flight(service)


def test_an_abandoned_response_of_requests_releases_its_instance(start):
    service = billing(start())
    response = Requests(service).client.get("http://billing/slow", stream=True)
    assert 1 == in_flight(service)

    del response
    gc.collect(1)

    assert 0 == in_flight(service)


def test_a_broken_body_counts_as_a_failure(library, start):
    http = library(billing(start(), breaker=fragile))

    with pytest.raises(BROKEN):
        http.request("GET", "http://billing/broken")
    with pytest.raises(BreakerOpen):
        http.request("GET", "http://billing/")


@pytest.mark.parametrize("option", ["timeout", "attempt_timeout"])
def test_a_timeout_ends_the_wait_for_a_silent_instance(library, start, option):
    instance = start()
    service = billing(instance, breaker=fragile, **{option: 0.03})
    http = library(service)

    with ThreadPoolExecutor() as threads, pytest.raises(TimeoutError, match=r"billing.* timed out after 0.03 s"):
        threads.submit(http.request, "POST", "http://billing/hang").result(PATIENCE_S / 2)
    with pytest.raises(BreakerOpen):
        http.request("GET", "http://billing/")
    assert 0 == in_flight(service)


def test_a_shorter_timeout_of_the_request_still_applies(library, start):
    with pytest.raises((httpx.TimeoutException, requests.Timeout)):
        library(billing(start(), timeout=PATIENCE_S / 2)).request("POST", "http://billing/hang", timeout=0.02)


def test_the_timeout_of_the_service_does_not_apply_to_the_body(library, start):
    instance = start()
    for limit_s in doubling(0.03, "the headers arrive"):
        with suppress(TimeoutError), library(billing(instance, timeout=limit_s)).stream("http://billing/slow") as body:
            with ThreadPoolExecutor() as threads:
                reading = threads.submit(b"".join, body)
                with pytest.raises(TimeoutError):  # A call with a longer timeout expires while the body is awaited.
                    library(billing(instance, timeout=3 * limit_s)).request("POST", "http://billing/hang")
                instance.proceed.set()
            assert b"firstlast" == reading.result()
            break


def test_a_response_whose_socket_cannot_be_found_is_returned_with_a_warning(start, monkeypatch, caplog):
    session = requests.Session()
    session.mount("http://", billing(start(), timeout=PATIENCE_S).requests())
    session.get("http://billing/")
    assert "socket was not found" not in caplog.text

    body = HTTPResponse(BytesIO(b"mocked"), status=200, preload_content=False)
    monkeypatch.setattr(requests.adapters.HTTPAdapter, "send", lambda self, request, *_: self.build_response(request, body))

    assert "mocked" == session.get("http://billing/").text
    assert "socket was not found" in caplog.text


def test_the_certificate_must_be_valid_for_the_service_name(library, start, tmp_path):
    authority, names = issue("authority", strict=True), []

    def instance_with_certificate_for(name: str) -> Instance:
        files = save(tmp_path, name, [issue(name, authority, [name], strict=True)], [authority])
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(files.certificate, files.key)
        tls.sni_callback = lambda _socket, name, _context: names.append(name)
        return start(tls=tls)

    wrong, right = instance_with_certificate_for("127.0.0.1"), instance_with_certificate_for("billing")
    http = library(billing(wrong, right), str(tmp_path / "authority.pem"))

    assert [200, 200] == [http.request("POST", "https://billing/").status_code for _ in range(2)]
    assert ([], {"billing"}) == (wrong.seen, set(names))


def test_requests_does_not_send_calls_or_credentials_of_a_proxy_to_the_wrong_server(start):
    instance, proxy = start(), start()
    http = Requests(billing(instance))
    http.client.proxies = {"http": f"http://user:secret@{proxy.address}"}

    http.request("GET", "http://billing/login")

    assert ([], [None, None]) == (proxy.seen, [headers["Proxy-Authorization"] for headers in instance.seen])


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_forked_child_opens_its_own_connection(library, start):
    http = library(billing(start()))
    port = http.request("GET", "http://billing/").text

    child_port = in_child(lambda: http.request("GET", "http://billing/").text)

    assert str(child_port).isdigit() and port != child_port
    assert port == http.request("GET", "http://billing/").text


@pytest.mark.filterwarnings("ignore:.*fork")
def test_a_given_httpx_transport_is_refused_in_a_child_only_if_the_parent_has_used_it(start):
    http = httpx.Client(transport=billing(start()).httpx(httpx.HTTPTransport()))

    assert 200 == in_child(lambda: http.get("http://billing/").status_code)
    http.get("http://billing/")
    kind, message = in_child(lambda: http.get("http://billing/").status_code)

    assert ("BadRequest", True) == (kind, "pass a function" in message)


def test_the_default_httpx_transport_works_and_an_asynchronous_one_is_refused(start):
    with httpx.Client(transport=billing(start()).httpx()) as http:
        assert 200 == http.get("http://billing/").status_code
    with pytest.raises(BadRequest, match="must be a synchronous transport"):
        billing(reserved_address()).httpx(httpx.AsyncBaseTransport())


@pytest.mark.full
def test_the_http_libraries_are_imported_only_on_use():
    program = (
        "import sys; from quorate.sync import RateLimitMiddleware, ServiceClient; "
        "print(sorted({'httpx', 'requests', 'urllib3'} & set(sys.modules)))"
    )

    assert "[]\n" == subprocess.check_output([sys.executable, "-c", program], text=True)
