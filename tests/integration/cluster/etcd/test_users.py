"""Logins, revocation, limits and the audit log on the etcd port of one whole node."""

import asyncio
from base64 import b64encode
from contextlib import closing

import pytest

from quorate.cluster.etcd import access, status
from quorate.cluster.etcd.messages import pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.kv import permissions, watches
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.owners import tag_of
from quorate.cluster.security.access.signed_tokens import KEY_LIFE_S, TOKEN_LIFE_S
from quorate.cluster.wire.tcp import split_address
from tests.support.etcd.secured import PASSWORD, audit_lines, secured_etcd
from tests.support.secured import may
from tests.support.waiting import PATIENCE_S, until

APP, KEY = may("read,write", "app/"), {"key": b"app/k"}
JSON_KEY = {"key": b64encode(b"app/k").decode()}
WATCH = pb.WatchRequest(create_request=KEY)


async def test_a_password_gives_a_token_that_ends_at_expiry_or_on_a_password_change(tmp_path):
    async with secured_etcd(tmp_path) as cluster:
        await cluster.add("shop", APP)
        await cluster.set_password("shop")
        token = await cluster.log_in("shop")
        connected = cluster.caller(token)

        assert status.AUTH_FAILED == await cluster.caller().error("Authenticate", name="shop", password="wrong")
        assert status.USER_EMPTY == await cluster.caller().error("Put", **KEY)
        assert status.INVALID_TOKEN == await cluster.caller(token.replace("shop", "ada")).error("Put", **KEY)
        assert await connected.error("Put", **KEY) is None
        assert 200 == (await cluster.json("/v3/kv/range", JSON_KEY, Authorization=token))[0]

        cluster.skew_s = TOKEN_LIFE_S
        assert status.INVALID_TOKEN == await cluster.caller(token).error("Put", **KEY)
        assert await connected.error("Put", **KEY) is None

        cluster.skew_s = KEY_LIFE_S
        renewed = cluster.caller(await cluster.log_in("shop"))
        assert await renewed.error("Put", **KEY) is None
        assert 2 == len(cluster.node.access.signing_keys)

        await cluster.change(Change.SET_PASSWORD, "shop", b"")
        assert status.INVALID_TOKEN == await until(lambda: refusal_of(renewed)) == await until(lambda: refusal_of(connected))


async def refusal_of(caller):
    """Returns the error of a put, unless the caller has only just noticed that its connection was closed."""
    error = await caller.error("Put", **KEY)
    assert error is not None
    return error[0] != Code.UNAVAILABLE and error


@pytest.mark.full
async def test_a_token_of_quorate_works_as_a_header_and_as_a_password_but_not_with_another_users_certificate(tmp_path, capsys):
    async with secured_etcd(tmp_path) as cluster:
        token = (await cluster.add("shop", APP)).token

        assert 200 == (await cluster.json("/v3/kv/put", JSON_KEY, Authorization=f"Bearer {token}"))[0]
        assert await cluster.caller(await cluster.log_in("shop", token)).error("Put", **KEY) is None
        assert status.AUTH_FAILED == await cluster.caller(certificate="ada").error("Authenticate", name="shop", password=token)
        assert status.INVALID_TOKEN == await cluster.caller(token, certificate="ada").error("Put", **KEY)
        assert 401 == (await cluster.json("/v3/kv/put", JSON_KEY, Authorization="wrong"))[0]
        assert pb.AuthStatusResponse(header={}, enabled=True) == await cluster.caller()("AuthStatus")

        audit_lines(capsys)
        assert 403 == (await cluster.json("/v3/kv/put", JSON_KEY, Authorization=token, Host="other.example", Referer="/"))[0]
        assert [("", "etcd HTTP", "refused")] == [line[:3] for line in audit_lines(capsys)]


@pytest.mark.full
@pytest.mark.parametrize("change", [(Change.SET_ROLES, []), pytest.param((Change.RETIRE_TOKEN,), marks=pytest.mark.full)])
async def test_the_streams_of_a_user_end_when_the_user_loses_a_permission_or_the_token(tmp_path, change):
    async with secured_etcd(tmp_path) as cluster:
        shop, other = await cluster.etcd_user("shop", APP), await cluster.etcd_user("other", APP)
        async with shop.stream("Watch", timeout_s=PATIENCE_S) as lost, other.stream("Watch", timeout_s=PATIENCE_S) as kept:
            for stream in (lost, kept):
                await stream.send(WATCH)
                assert (await stream.receive()).created
            await cluster.token("shop")
            await cluster.change(change[0], "shop", *change[1:])
            await other("Put", **KEY)

            assert (await kept.receive()).events
            with pytest.raises(RpcError) as raised:
                await lost.receive()
            assert Code.UNAVAILABLE == raised.value.code
        assert await until(lambda: refusal_of(shop)) in (status.PERMISSION_DENIED, status.INVALID_TOKEN)


@pytest.mark.full
async def test_the_limits_of_a_user_apply(tmp_path, monkeypatch):
    monkeypatch.setattr(permissions, "LEASES_PER_USER_MAX", 1)
    monkeypatch.setattr(watches, "WATCHES_PER_USER_MAX", 1)
    async with secured_etcd(tmp_path) as cluster:
        credentials, other = await cluster.add("shop", APP), await cluster.etcd_user("other", APP)
        shop, second = cluster.caller(credentials.token), cluster.caller(credentials.token)
        lease = (await shop("LeaseGrant", TTL=600)).ID

        assert [status.TOO_MANY_REQUESTS, None] == [await caller.error("LeaseGrant", TTL=600) for caller in (shop, other)]

        async with shop.stream("Watch", timeout_s=PATIENCE_S) as stream:
            for request in (WATCH, WATCH, pb.WatchRequest(cancel_request={"watch_id": 0}), WATCH):
                await stream.send(request)
            reasons = [(await stream.receive()).cancel_reason for _ in range(4)]
            assert ["", "this user has reached the limit of 1 watches per node", "", ""] == reasons
            assert status.TOO_MANY_REQUESTS == await shop.error("Observe", name=b"app/e")
            assert not (await other("Watch", create_request=KEY)).canceled

        await cluster.change(Change.LIMIT, "shop", 1, None)
        assert status.TOO_MANY_REQUESTS == await second.error("Range", **KEY)
        shop.close()
        await until(lambda: not cluster.node.access.principal("shop").connection_count)

        monkeypatch.setattr(cluster.node.access, "now_ms", lambda: 0)
        await cluster.change(Change.LIMIT, "shop", None, 2)
        assert [None, None, status.TOO_MANY_REQUESTS] == [await second.error("Range", **KEY) for _ in range(3)]
        assert (await second("Watch", create_request=KEY)).cancel_reason.endswith(status.TOO_MANY_REQUESTS[1])
        assert [None, None, status.TOO_MANY_REQUESTS] == [await second.error("LeaseKeepAlive", ID=lease) for _ in range(3)]
        assert await second.error("MemberList") is None


@pytest.mark.full
async def test_a_connection_without_a_user_is_closed(tmp_path, monkeypatch):
    async with secured_etcd(tmp_path) as cluster:
        shop, certified, nobody = await cluster.etcd_user("shop", APP), cluster.caller(certificate="ada"), cluster.caller()
        await shop("Status")
        for caller in (certified, nobody):
            await caller("AuthStatus")
        for connection in guard_of(cluster.node)._connections.values():
            connection._close_without_user()  # Their time is up.

        await until(lambda: nobody._connection.closed_because)
        await until(lambda: len(guard_of(cluster.node)._connections) == 2)
        assert not any(caller._connection.closed_because for caller in (shop, certified))

        monkeypatch.setattr(access, "LOGIN_S_MAX", 0)
        reader, writer = await asyncio.open_connection(*split_address(cluster.endpoint()), ssl=nobody._tls)
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        with closing(writer):
            assert b"did not log in" in await reader.read()


def guard_of(node):
    return next(service for service in node.services if service.name == "etcd")._api._guard


@pytest.mark.full
async def test_the_audit_log_has_refusals_and_writes_but_no_values_or_secrets(tmp_path, capsys):
    async with secured_etcd(tmp_path, audit="writes") as cluster:
        shop, admin = await cluster.etcd_user("shop", APP), cluster.caller(certificate="ada")
        await shop("Range", **KEY)
        audit_lines(capsys)
        await shop("Put", **KEY, value=b"value")
        await shop("Range", **KEY)
        await shop.error("Range", key=b"secret")
        await cluster.caller("guess").error("Range", **KEY)
        await admin.error("Compact", revision=100)

        assert [
            ("shop", "etcd Put", "allowed", "write 'app/k' in group default"),
            ("shop", "etcd Range", "refused", "user shop is not allowed to read 'secret' in group default"),
            ("", "etcd Range", "refused", "invalid token, user name or password"),
            ("ada", "etcd Compact", "allowed", "compact group default up to revision 99"),
        ] == audit_lines(capsys)


@pytest.mark.full
async def test_observe_mode_serves_everybody_and_lists_what_it_would_refuse(tmp_path, capsys):
    async with secured_etcd(tmp_path, "observe") as cluster:
        shop = await cluster.etcd_user("shop", APP)
        audit_lines(capsys)
        guessed = await cluster.log_in("shop", "x" * 2_000)
        for caller in (shop, cluster.caller(), cluster.caller(guessed)):
            await caller("Put", key=b"secret")

        assert [("", "etcd Authenticate"), ("shop", "etcd Put"), *[("", "etcd Put")] * 3] == [
            (user, method) for user, method, outcome, _ in audit_lines(capsys) if outcome == "would be refused"
        ]
        await shop("LeaseGrant", TTL=600)
        assert [tag_of("shop")] == [each.owner for each in cluster.node.replica("default").machine.leases]


@pytest.mark.full
async def test_only_administrators_are_served_until_the_users_are_loaded(tmp_path, monkeypatch):
    async with secured_etcd(tmp_path) as cluster:
        shop = await cluster.etcd_user("shop", APP)
        monkeypatch.setattr(cluster.node.access, "_accounts", None)
        monkeypatch.setattr(cluster.node, "ready", lambda: (False, "group payroll has no leader"))

        assert status.NO_LEADER == await shop.error("Range", **KEY) == await cluster.caller(certificate="eve").error("Range", **KEY)
        assert status.NO_LEADER == await cluster.caller().error("Authenticate", name="shop", password=PASSWORD)
        assert await cluster.caller(certificate="ada").error("Range", **KEY) is None
        assert (503, {"health": "false", "reason": "reason withheld"}) == await cluster.json("/health")


async def test_a_burst_of_keep_alives_beyond_the_rate_limit_renews_as_many_leases_as_it_allows(tmp_path, monkeypatch):
    async with secured_etcd(tmp_path) as cluster:
        shop = await cluster.etcd_user("shop", APP)
        ids = [(await shop("LeaseGrant", TTL=600)).ID for _ in range(5)]
        monkeypatch.setattr(cluster.node.access, "now_ms", lambda: 0)
        await cluster.change(Change.LIMIT, "shop", None, 2)

        async with shop.stream("LeaseKeepAlive", timeout_s=PATIENCE_S) as stream:
            for id in ids:
                await stream.send(pb.LeaseKeepAliveRequest(ID=id))
            assert ids[:2] == [(await stream.receive()).ID for _ in range(2)]
            with pytest.raises(RpcError, match="too many requests"):
                await stream.receive()
