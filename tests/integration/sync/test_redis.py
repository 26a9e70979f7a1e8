"""RedisBackend takes the address and the settings of a synchronous Redis client."""

import ssl
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import redis

from quorate.sync import BadRequest, Lock, QuorateError, RedisBackend
from tests.support.company_certificates import issue, save
from tests.support.lock_servers import redis_server
from tests.support.ports import reserved_port
from tests.support.programs import serving
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["redis_server"]
pytestmark = pytest.mark.usefixtures("redis_server")  # This skips the tests if Redis is not installed.


class ApplicationRedis(redis.Redis):
    pass


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SimpleNamespace]:
    """A server that requires a password, and listens on TCP, on a Unix socket, and with TLS."""
    folder, authority = tmp_path_factory.mktemp("redis"), issue("authority", strict=True)
    files = save(folder, "server", [issue("server", authority, ["127.0.0.1"], strict=True)], [authority])
    port, tls_port = reserved_port(), reserved_port()
    (folder / "redis.conf").write_text(
        f"bind 127.0.0.1\nport {port}\ntls-port {tls_port}\nunixsocket {folder}/s\nrequirepass secret\nsave ''\ntls-auth-clients no\n"
        f"tls-cert-file {files.certificate}\ntls-key-file {files.key}\n"
    )
    (program := folder / "run").write_text("#!/bin/sh\nexec redis-server redis.conf\n")
    program.chmod(0o700)
    with serving(str(program), {}, folder):
        wait_until((folder / "s").exists)
        tls = {"host": "127.0.0.1", "port": tls_port, "password": "secret", "ssl": True, "ssl_ca_certs": str(files.authority)}
        yield SimpleNamespace(port=port, socket=f"{folder}/s", tls=tls)


CLIENTS = {
    "database": lambda server: redis.Redis("127.0.0.1", server.port, db=3, password="secret", decode_responses=True),
    "url": lambda server: redis.Redis.from_url(f"redis://default:secret@127.0.0.1:{server.port}/4"),
    "unix socket": lambda server: redis.Redis(unix_socket_path=server.socket, db=5, password="secret"),
    "tls": lambda server: redis.Redis(**server.tls, db=6, ssl_min_version=ssl.TLSVersion.TLSv1_2),
    "subclass": lambda server: ApplicationRedis("127.0.0.1", server.port, db=7, password="secret", protocol=3),
    "credential provider": lambda server: redis.Redis(
        "127.0.0.1", server.port, db=8, credential_provider=redis.UsernamePasswordCredentialProvider("default", "secret")
    ),
}


@pytest.mark.parametrize("kind", CLIENTS)
def test_a_lock_is_stored_where_the_client_points(server: SimpleNamespace, kind: str) -> None:
    with CLIENTS[kind](server) as client, RedisBackend(client) as backend, Lock(kind, on=backend, timeout=PATIENCE_S):
        assert client.keys(f"*{kind}*")


@pytest.mark.parametrize(
    "change",
    [{"password": "wrong"}, {"ssl_ca_certs": None}, {"ssl_include_verify_flags": [ssl.VERIFY_CRL_CHECK_LEAF]}],
    ids=["password", "authority", "revocation list"],
)
def test_a_setting_that_would_fail_the_client_also_fails_the_backend(server: SimpleNamespace, change: dict) -> None:
    with RedisBackend(redis.Redis(**server.tls | change)) as backend, pytest.raises(QuorateError, match=r"(?i)password|certificate"):
        backend.contenders("lock", "name")


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        (lambda: redis.Sentinel([("127.0.0.1", 1)]).master_for("main"), "Sentinel"),
        (lambda: redis.Redis("127.0.0.1", 1, ssl=True, ssl_validate_ocsp=True), "ssl_validate_ocsp"),
        (lambda: redis.Redis("127.0.0.1", 1, redis_connect_func=print), "redis_connect_func"),
        (lambda: "redis://127.0.0.1:1", "redis.Redis"),
    ],
)
def test_a_client_whose_settings_cannot_be_taken_over_is_refused(make, expected: str) -> None:
    with pytest.raises(BadRequest, match=expected):
        RedisBackend(make())
