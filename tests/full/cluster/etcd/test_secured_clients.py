"""etcdctl, grpcio, curl and Patroni on an etcd port that has TLS and users."""

import asyncio
import json
import os
import subprocess
import sys
from asyncio import to_thread

import pytest

from quorate.cluster.etcd import status
from quorate.cluster.etcd.messages import METHODS, pb
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.signed_tokens import TOKEN_LIFE_S
from quorate.cluster.security.tls import authority
from tests.support.cluster.secured_cluster import tool
from tests.support.etcd.secured import PASSWORD, secured_etcd
from tests.support.etcd.servers import Etcdctl
from tests.support.etcd.third_party import python_clients
from tests.support.paths import ROOT
from tests.support.secured import may
from tests.support.waiting import PATIENCE_S, until

APP = may("read,write", "app/")
AS_SHOP = f"--user=shop:{PASSWORD}"


@pytest.fixture
async def cluster(tmp_path):
    async with secured_etcd(tmp_path) as made:
        made.shop_token = (await made.add("shop", APP)).token
        await made.set_password("shop")
        yield made


def etcdctl(cluster, *flags, certificate=None):
    files = [f"--cert={cluster.directory / certificate}.pem", f"--key={cluster.directory / certificate}.key"] if certificate else []
    return Etcdctl(f"https://{cluster.endpoint()}", f"--cacert={cluster.directory / 'authority.pem'}", *files, *flags)


def call_count(cluster, method):
    samples = cluster.node.samples()
    return sum(sample.value for sample in samples if sample.name == "quorate_etcd_calls" and sample.labels["method"] == method)


async def curl(cluster, path, *flags, scheme="https"):
    """Returns the body, the HTTP status and the HTTP version."""
    trust = "--cacert", cluster.directory / "authority.pem"
    report = "--write-out", r"\n%{http_code}\n%{http_version}"
    command = [tool("curl"), "--disable", "--silent", "--noproxy", "*", *trust, *report, *flags, f"{scheme}://{cluster.endpoint()}{path}"]
    done = await to_thread(subprocess.run, command, capture_output=True, text=True, timeout=PATIENCE_S, check=True)
    return done.stdout.rsplit("\n", 2)


async def test_etcdctl_logs_in_by_certificate_by_password_and_by_token(cluster):
    admin, shop = etcdctl(cluster, certificate="ada"), etcdctl(cluster, AS_SHOP)
    await to_thread(admin, "put", "secret", "1")
    await to_thread(shop, "put", "app/k", "2")

    assert "app/k\n2\n" == await to_thread(etcdctl(cluster, f"--user=shop:{cluster.shop_token}"), "get", "--prefix", "app/")
    assert "held\n" == await to_thread(shop, "lock", "app/l", "--", "echo", "held")
    assert f"https://{cluster.endpoint()}" in await to_thread(shop, "member", "list")
    await to_thread(shop, "endpoint", "status")
    await to_thread(shop, "endpoint", "health")  # It reads the key `health`, and takes "permission denied" as a sign of health.
    assert status.PERMISSION_DENIED[1] in await to_thread(shop.error, "get", "secret")
    assert status.PERMISSION_DENIED[1] in await to_thread(shop.error, "watch", "secret")
    assert status.PERMISSION_DENIED[1] in await to_thread(etcdctl(cluster, certificate="eve").error, "get", "app/k")
    assert status.USER_EMPTY[1] in await to_thread(etcdctl(cluster).error, "get", "app/k")
    assert status.AUTH_FAILED[1] in await to_thread(etcdctl(cluster, "--user=shop:wrong").error, "get", "app/k")


async def test_etcdctl_with_a_user_name_works_without_access_control(tmp_path):
    async with secured_etcd(tmp_path, "open") as cluster:
        assert "OK\n" == await to_thread(etcdctl(cluster, AS_SHOP), "put", "k", "v")


async def test_etcdctl_logs_in_again_when_its_token_has_expired(cluster):
    # `txn` logs in before it prompts for its input, and presents the token only afterwards.
    command = [*etcdctl(cluster, AS_SHOP)._command, "txn", "--interactive"]
    process = await asyncio.create_subprocess_exec(
        *command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env={"PATH": os.environ["PATH"]}
    )
    assert b"compares:\n" == await process.stdout.readline()
    cluster.skew_s = TOKEN_LIFE_S + 60
    output, _ = await process.communicate(b"\nput app/k v\n\n\n")

    assert (True, 2, 2) == (b"SUCCESS" in output, call_count(cluster, "Authenticate"), call_count(cluster, "Txn"))


async def test_a_watch_of_etcdctl_survives_the_loss_of_another_permission_but_not_of_its_own(cluster):
    await cluster.change(Change.ALLOW, "shop", may("read", "other/"))
    admin = cluster.caller(certificate="ada")
    revision = (await admin("Put", key=b"app/k", value=b"first")).header.revision
    with etcdctl(cluster, AS_SHOP).started("watch", f"--rev={revision}", "app/k") as watch:

        async def next_value():
            return [await to_thread(watch.stdout.readline) for _ in range(3)][2]

        assert "first\n" == await next_value()
        await cluster.change(Change.REVOKE, "shop", may("read", "other/"))
        await admin("Put", key=b"app/k", value=b"second")
        assert "second\n" == await next_value()

        await cluster.change(Change.REVOKE, "shop", may("read", "app/"))
        await admin("Put", key=b"app/k", value=b"third")
        assert "third" not in await to_thread(watch.stdout.read)


async def test_grpcio_connects_with_alpn_and_sends_a_certificate_or_a_token(cluster):
    grpc = pytest.importorskip("grpc")
    trusted, key, certificate = ((cluster.directory / name).read_bytes() for name in ("authority.pem", "ada.key", "ada.pem"))

    def put(files, metadata=()):
        with grpc.secure_channel(cluster.endpoint(), grpc.ssl_channel_credentials(*files), [("grpc.enable_http_proxy", 0)]) as channel:
            call = channel.unary_unary(METHODS["Put"].path.decode(), pb.PutRequest.SerializeToString, pb.PutResponse.FromString)
            try:
                call(pb.PutRequest(key=b"app/k"), metadata=metadata, timeout=PATIENCE_S)
            except grpc.RpcError as error:
                return error.code().value[0], error.details()
        return None

    assert await to_thread(put, [trusted, key, certificate]) is None
    assert await to_thread(put, [trusted], [("token", await cluster.log_in("shop"))]) is None
    assert await to_thread(put, [trusted], [("authorization", f"Bearer {cluster.shop_token}")]) is None
    assert status.INVALID_TOKEN == await to_thread(put, [trusted], [("token", "wrong")])


async def test_curl_gets_the_json_gateway_although_it_offers_http2(cluster):
    body, code, version = await curl(cluster, "/v3/auth/authenticate", "--json", json.dumps({"name": "shop", "password": PASSWORD}))
    put = "/v3/kv/put", "--data", '{"key": "YXBwL2s="}'
    as_admin = "--cert", cluster.directory / "ada.pem", "--key", cluster.directory / "ada.key"

    assert ("200", "1.1") == (code, version)
    assert "200" == (await curl(cluster, *put, "--header", f"Authorization: {json.loads(body)['token']}"))[1]
    assert "200" == (await curl(cluster, *put, *as_admin))[1]
    assert "403" == (await curl(cluster, *put, *as_admin, "--header", "Origin: https://other.example"))[1]
    assert status.USER_EMPTY[1] == json.loads((await curl(cluster, *put))[0])["message"]
    assert ["200", "200"] == [(await curl(cluster, path))[1] for path in ("/health", "/version")]


async def test_patroni_keeps_its_leader_key_with_a_password_while_its_token_expires(cluster):
    await cluster.change(Change.ALLOW, "shop", may("read,write", "/service/orders/") + may("read", "other/"))
    settings = {"protocol": "https", "cacert": str(cluster.directory / "authority.pem"), "username": "shop", "password": PASSWORD}
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(python_clients())}
    section = json.dumps(settings | {"hosts": [cluster.endpoint()]})
    program = sys.executable, "-P", ROOT / "tests/support/etcd/patroni_member.py", "one", "600", section
    process = await asyncio.create_subprocess_exec(*program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment)

    async def step(name):
        process.stdin.write(f"{name}\n".encode())
        return json.loads(await process.stdout.readline())

    async def is_leading():
        return await step("leader") == "one"

    try:
        assert all([await step("join"), await step("acquire")])
        await until(is_leading)
        login_count, cluster.skew_s = call_count(cluster, "Authenticate"), TOKEN_LIFE_S + 60
        await cluster.change(Change.REVOKE, "shop", may("read", "other/"))  # This closes the connections that know the token.

        assert all([await step("remember"), await step("renew_with_a_new_lease")])
        assert login_count < call_count(cluster, "Authenticate")
        await until(is_leading)
    finally:
        process.kill()
        await process.wait()


async def test_a_client_without_tls_gets_an_error_unless_the_mode_is_both(cluster, tmp_path):
    body, code, _ = await curl(cluster, "/version", scheme="http")
    plain = Etcdctl(cluster.endpoint(), "--dial-timeout=1s", "--command-timeout=1s")

    assert ("400", True) == (code, "requires TLS" in body)
    await to_thread(plain.error, "put", "k", "v")
    assert 0 == call_count(cluster, "Put")
    async with secured_etcd(tmp_path / "both", "observe") as both:
        assert ["OK\n", "OK\n"] == [await to_thread(each, "put", "k", "v") for each in (Etcdctl(both.endpoint()), etcdctl(both))]


async def test_etcdctl_follows_the_replacement_of_the_authority_without_a_restart(cluster, tmp_path):
    new, old = tmp_path / "new", cluster.directory
    authority.create(new, nodes={"n1": ["127.0.0.1"]}, users=["ada"])
    connected = cluster.caller(certificate="ada")
    await connected("Status")
    for name in ("authority.pem", "n1.pem", "n1.key", "ada.pem", "ada.key"):
        (old / name).write_bytes((new / name).read_bytes())

    assert "OK\n" == await to_thread(etcdctl(cluster, certificate="ada"), "put", "k", "v")
    await until(lambda: connected._connection.closed_because)
