"""A real etcd as the source of an import, which a test fills through its JSON gateway."""

import json
from base64 import b64encode
from collections.abc import Iterator, Mapping
from pathlib import Path

import httpx
import pytest

from quorate.cluster.etcd.client import EtcdClient
from quorate.cluster.wire.tcp import split_address
from tests.support.company_certificates import issue, save
from tests.support.etcd.servers import running_etcd
from tests.support.waiting import PATIENCE_S

QUICK = {"heartbeat-interval": 5, "election-timeout": 50, "max-txn-ops": 20_000, "max-request-bytes": 1 << 24, "bcrypt-cost": 4}
"""Flags with which etcd elects itself at once, and accepts more than Quorate does."""


class Filler:
    """Writes to an etcd."""

    def __init__(self, address: str, http: httpx.Client) -> None:
        self.address = address
        self._http = http

    def _post(self, path: str, **request: object):
        body = json.dumps(request, default=lambda data: b64encode(data).decode())
        response = self._http.post(f"http://{self.address}/v3/{path}", content=body)
        assert response.is_success, response.text
        return response.json()

    def put(self, items: Mapping[bytes, bytes], *, lease: int = 0) -> int:
        """Writes the keys in one revision, which it returns."""
        puts = [{"request_put": {"key": key, "value": value, "lease": lease}} for key, value in items.items()]
        return int(self._post("kv/txn", success=puts)["header"]["revision"])

    def delete(self, key: bytes, range_end: bytes = b"") -> None:
        self._post("kv/deleterange", key=key, range_end=range_end)

    def compact(self, revision: int) -> None:
        self._post("kv/compaction", revision=revision)

    def grant(self, ttl_s: int, id: int = 0) -> int:
        return int(self._post("lease/grant", TTL=ttl_s, ID=id)["ID"])

    def remaining_s(self, id: int) -> int:
        return int(self._post("lease/timetolive", ID=id)["TTL"])

    def revoke(self, id: int) -> None:
        self._post("lease/revoke", ID=id)

    def client(self) -> EtcdClient:
        return EtcdClient(*split_address(self.address))


@pytest.fixture(scope="module")
def shared_etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Filler]:
    with (
        running_etcd(tmp_path_factory.mktemp("etcd"), QUICK) as address,
        httpx.Client(verify=False, trust_env=False, timeout=PATIENCE_S) as http,
    ):
        yield Filler(address, http)


@pytest.fixture
def etcd(shared_etcd: Filler) -> Filler:
    """An etcd without keys. The tests of one module share its process, and so its revisions and lease IDs."""
    shared_etcd.delete(b"\0", b"\0")
    return shared_etcd


def tls_flags(directory: Path) -> dict[str, object]:
    """Writes authority.pem, server.pem and importer.pem with their keys, and returns the flags for TLS with client certificates."""
    authority = issue("etcd CA")
    server = save(directory, "server", [issue("server", authority, ["127.0.0.1"])], [authority])
    save(directory, "importer", [issue("importer", authority, ["importer.example"])])
    return {"cert-file": server.certificate, "key-file": server.key, "trusted-ca-file": server.authority, "client-cert-auth": "true"}
