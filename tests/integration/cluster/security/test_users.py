"""Users at one node: how they log in, what they own, and what happens when their permissions change."""

import asyncio
import gc
import json
import os
from contextlib import suppress

import pytest
from msgpack import packb

from quorate import BadRequest, Client, Credentials, Forbidden, LeaseNotFound, Overloaded, Unavailable, Uncertain
from quorate.cluster.kv_api import codes, commands, decoding
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.secrets import new_token, password_digest
from quorate.cluster.wire.rpc import ServerConnection
from quorate.protocols.shared import sessions
from tests.support.cycles import no_reference_cycles
from tests.support.ports import reserved_address
from tests.support.secured import may, secured
from tests.support.waiting import PATIENCE_S, until

APP = may("read,write", "app/")


def audit_lines(capsys):
    return [json.loads(line) for line in capsys.readouterr().err.splitlines() if '"audit"' in line]


async def test_a_failed_login_reports_the_reason(tmp_path):
    async with secured(tmp_path) as n1:
        shop = await n1.add("shop", APP)
        for credentials, why in [
            (Credentials(), "n1 requires TLS on this port; pass --authority FILE"),
            (n1.nobody, "requires authentication"),
            (n1.credentials("eve"), "user eve does not exist"),
            (n1.credentials(token="wrong"), "invalid token, user name or password"),
            (n1.credentials(user="shop", password=shop.token), "invalid token, user name or password"),
            (n1.credentials("ada", token=shop.token), "cannot also log in as shop"),
        ]:
            with pytest.raises(Forbidden, match=why):
                await n1.client(credentials)


@pytest.mark.full
async def test_a_password_is_read_from_an_edited_file_and_changing_it_closes_its_connections(tmp_path):
    (file := tmp_path / "password").write_bytes(b"\xef\xbb\xbf the first password\r\n")
    async with secured(tmp_path) as n1:
        await n1.add("shop", APP)
        await n1.change(Change.SET_PASSWORD, "shop", password_digest(" the first password"))
        shop = await n1.client(n1.credentials(user="shop", password_file=file))
        await shop.put("app/x", "1")

        await n1.change(Change.SET_PASSWORD, "shop", password_digest("the second password"))

        with pytest.raises(Forbidden):
            await shop.get("app/x")


async def test_credential_files_keep_working_from_a_pipe_and_after_a_change_of_directory(tmp_path, monkeypatch):
    async with secured(tmp_path) as n1:
        reading, writing = os.pipe()
        os.write(writing, (await n1.add("shop", APP)).token.encode())
        os.close(writing)
        monkeypatch.chdir(n1.directory)
        shop = Credentials(authority="authority.pem", token_file=f"/dev/fd/{reading}")
        monkeypatch.chdir(tmp_path)

        assert [None, None] == [await (await n1.client(shop)).get("app/x") for _ in range(2)]
        os.close(reading)


def test_a_token_that_is_given_in_place_of_its_file_is_not_echoed():
    with pytest.raises(BadRequest) as refusal:
        Credentials(authority="authority.pem", token_file=(token := new_token())).login()

    assert token not in str(refusal.value)


async def test_a_configured_administrator_gets_instructions_for_obtaining_a_secret(tmp_path):
    async with secured(tmp_path) as n1:
        with pytest.raises(BadRequest, match="quorate user add ada"):
            await n1.token("ada")
        await n1.change(Change.ADD_USER, "ada", [])

        assert None is await (await n1.client(n1.credentials(token=await n1.token("ada")))).get("x")


async def test_a_token_is_rotated_during_a_watch_and_a_lease_and_nothing_is_lost(tmp_path):
    async with secured(tmp_path) as n1:
        old = await n1.add("shop", APP)
        (file := tmp_path / "token").write_text(old.token + "\n")
        shop = await n1.client(n1.credentials(token_file=file))
        async with shop.watch(prefix="app/") as changes, shop.lease(ttl=30) as lease:
            file.write_text(await n1.token("shop"))
            with_old = await n1.line(old)
            await n1.admin.put("app/1", "")
            await n1.change(Change.RETIRE_TOKEN, "shop")
            await n1.admin.put("app/2", "")

            assert [b"app/1", b"app/2"] == [(await anext(changes)).key for _ in range(2)]
            assert 30_000 == await lease.keep_alive()
        with pytest.raises((Unavailable, Uncertain)):
            await with_old("identity")
        with pytest.raises(Forbidden):
            await n1.line(old)


async def test_a_watch_ends_when_its_permission_is_revoked_and_others_last_until_the_user_is_removed(tmp_path):
    async with secured(tmp_path) as n1:
        shop = await n1.user("shop", APP + may("read", "prices/"))
        async with shop.watch(prefix="app/") as kept, shop.watch(prefix="prices/") as lost:
            await n1.change(Change.REVOKE, "shop", may("read", "prices/"))
            await n1.admin.put("prices/1", "")
            await n1.admin.put("app/1", "")

            with pytest.raises(Forbidden, match="is not allowed to read the keys with prefix 'prices/'"):
                await anext(lost)
            assert b"app/1" == (await anext(kept)).key
            await n1.change(Change.REMOVE_USER, "shop")
            await n1.admin.put("app/2", "")
            with pytest.raises(Forbidden):
                await anext(kept)
        with pytest.raises(BadRequest, match=r"access\.administrators"):
            await n1.change(Change.REMOVE_USER, "ada")


@pytest.mark.full
async def test_a_lease_keeps_its_owner_after_a_snapshot_and_a_restart(tmp_path):
    async with secured(tmp_path) as n1:
        users = [await n1.add("shop", APP), await n1.add("other", may("read,write", "app/a"))]
        shop = await n1.client(users[0])
        id = (await shop.lease(ttl=60)).id
        for group in ("default", "_access"):
            await n1.admin.group(group).snapshot()
    async with secured(tmp_path) as n1:
        shop, other = [await n1.client(credentials) for credentials in users]
        forged = commands.encode(commands.lease_grant_to(b"somebody", 1_000, id=0))
        for attempt in (
            other.keep_alive(id),
            other.put("app/a", "", lease=id),
            other.revoke_lease(id),
            other.propose(forged, timeout=PATIENCE_S),
        ):
            with pytest.raises(Forbidden):
                await attempt
        with pytest.raises(Forbidden):
            await other.call("locks_subscribe", 1, "default", id)
        await shop.put("app/a", "", lease=id)
        await shop.put("app/b", "", lease=id)
        for attempt in (other.revoke_lease(id), other.lease_info(id, keys=True)):
            with pytest.raises(Forbidden, match="the keys of this lease"):
                await attempt
        await shop.delete("app/b")

        assert 60_000 == await shop.keep_alive(id)
        assert (b"app/a",) == tuple((await other.lease_info(id, keys=True)).keys)
        assert 1 == (await shop.revoke_lease(id)).deleted


async def test_a_malformed_branch_of_a_transaction_does_not_hide_the_lease_in_the_other(tmp_path):
    async with secured(tmp_path) as n1:
        shop, hers = await n1.user("shop", may("read,write")), (await n1.admin.lease(ttl=60)).id

        with pytest.raises(Forbidden, match="another user's"):
            await shop.propose(packb([codes.TXN, [], [[codes.PUT, b"x", b"", hers, 0]], ["no operation"]]), timeout=PATIENCE_S)


async def test_a_session_gives_its_results_to_no_other_user(tmp_path):
    async with secured(tmp_path) as n1:
        ada, shop = await n1.line(n1.credentials("ada")), await n1.line(await n1.add("shop", APP))
        opening = sessions.open_session(bytes(16), 60_000)
        hers, again, its = [sessions.opened(await call("propose", "default", opening))[0] for call in (ada, ada, shop)]

        assert hers == again != its
        for envelope in (
            sessions.in_session(hers, 1, 0, commands.encode(commands.put("app/x", ""))),
            sessions.close(hers),
            sessions.expire(hers, hers + 1),
        ):
            with pytest.raises(Forbidden, match="another user's lease or session"):
                await shop("propose", "default", envelope)


async def test_a_session_or_lease_that_is_being_created_cannot_be_accessed_by_guessing_its_id(tmp_path):
    async with secured(tmp_path) as n1:
        call, replica = await n1.line(await n1.add("shop", APP)), n1.node.replica("default")

        async def together(*envelopes):
            return await asyncio.gather(*(call("propose", "default", each) for each in envelopes), return_exceptions=True)

        next_id = replica.applier.index + 1
        opened, touched = await together(sessions.open_session(bytes(16), 60_000), sessions.touch(next_id))
        assert (next_id, sessions.Status.EXPIRED) == (sessions.opened(opened)[0], touched[0])
        next_id = replica.applier.index + 1
        granted, revoked = await together(
            *(sessions.plain(commands.encode(each)) for each in (commands.lease_grant(60_000), commands.lease_revoke(next_id)))
        )
        assert (next_id, LeaseNotFound) == (decoding.decode_lease_grant(granted[1:]).id, type(revoked))


CHOSEN = CHOSEN_LEASE_ID_MIN + 1
USES = {
    "put": commands.put("app/k", "", lease=CHOSEN),
    "transaction": commands.transaction([], [commands.put("app/k", "", lease=CHOSEN)], []),
    "revocation": commands.lease_revoke(CHOSEN),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
async def test_a_lease_with_a_chosen_id_cannot_be_used_while_its_grant_is_in_flight(tmp_path, use):
    async with secured(tmp_path) as n1:
        call = await n1.line(await n1.add("shop", APP))
        envelopes = [sessions.plain(commands.encode(each)) for each in (commands.lease_grant(60_000, id=CHOSEN), use)]
        granted, used = await asyncio.gather(*(call("propose", "default", each) for each in envelopes))

        assert CHOSEN == decoding.decode_lease_grant(granted[1:]).id
        assert "the lease has expired, was revoked, or was never granted" == decoding.error_of(used[1:]).message


async def test_revoking_the_lease_of_another_user_needs_all_keys_that_it_could_get(tmp_path):
    async with secured(tmp_path) as n1:
        owner, neighbour, janitor = await n1.user("shop", APP), await n1.user("other", APP), await n1.user("janitor", may("write"))
        lease = await owner.lease(ttl=60)
        await owner.put("app/k", "", lease=lease)

        with pytest.raises(Forbidden):
            await neighbour.revoke_lease(lease.id)
        assert 1 == (await janitor.revoke_lease(lease.id)).deleted


@pytest.mark.parametrize(
    ("limit", "request_of"),
    [
        ("node.rpc.log_permissions.SESSIONS", lambda number: ("propose", "default", sessions.open_session(bytes([number]) * 16, 60_000))),
        ("kv.permissions.LEASES", lambda _: ("propose", "default", sessions.plain(commands.encode(commands.lease_grant(60_000))))),
        ("kv.watches.WATCHES", lambda number: ("watch", "default", number, commands.encode(commands.watch(b"app/a", b"app/b")), True)),
    ],
    ids=["sessions", "leases", "watches"],
)
async def test_a_user_gets_no_more_than_its_share_and_others_get_theirs(tmp_path, monkeypatch, limit, request_of):
    async with secured(tmp_path) as n1:
        shop, other = [await n1.line(await n1.add(name, APP)) for name in ("shop", "other")]
        monkeypatch.setattr(f"quorate.cluster.{limit}_PER_USER_MAX", 2)
        for number in range(2):
            await shop(*request_of(number))

        with pytest.raises(Overloaded, match="this user has reached the limit of 2"):
            await shop(*request_of(2))
        assert await other(*request_of(2))


async def test_requests_under_an_unknown_host_or_from_another_site_are_audited(tmp_path, capsys):
    async with secured(tmp_path) as n1:
        audit_lines(capsys)
        for headers in ({"Host": "other.example"}, {"Origin": "http://other.example"}):
            await n1.http(n1.nobody, "/transactions", "POST", headers=headers, json={})

        assert ["refused"] * 2 == [line["outcome"] for line in audit_lines(capsys) if "other.example" in line["what"]]


async def test_a_user_at_its_limits_gets_an_error_and_others_are_served(tmp_path):
    async with secured(tmp_path) as n1:
        shop, other = await n1.add("shop", APP), await n1.user("other", APP)
        await n1.change(Change.LIMIT, "shop", 1, 2)
        await (await n1.client(shop)).close()
        await until(lambda: 2 == next(sample.value for sample in n1.node.samples() if sample.name == "quorate_client_connections"))
        call = await n1.line(shop)

        with pytest.raises(Overloaded, match="user shop has reached the limit of 1 connections"):
            await n1.line(shop)
        with pytest.raises(Overloaded, match="user shop has exceeded the limit of 2 requests"):
            for _ in range(1_000):
                await call("query", "default", 0, commands.encode(commands.get("app/x")))
        assert None is await other.get("app/x")


@pytest.mark.full
async def test_a_user_at_its_rate_still_renews_its_leases_up_to_the_same_rate(tmp_path):
    async with secured(tmp_path) as n1:
        shop = await n1.add("shop", APP)
        lease, call = await (await n1.client(shop)).lease(ttl=600), await n1.line(shop)
        await n1.change(Change.LIMIT, "shop", 0, 2)
        with pytest.raises(Overloaded, match="limit of 2 requests"):
            for _ in range(1_000):
                await call("query", "default", 0, commands.encode(commands.get("app/x")))

        assert [600_000] * 2 == [await call("keep_alive", "default", lease.id) for _ in range(2)]
        with pytest.raises(Overloaded, match="limit of 2 lease renewals"):
            for _ in range(1_000):
                await call("keep_alive", "default", lease.id)
        assert None is await call("locks_announce", "default", b"app/x")


@pytest.mark.full
async def test_observe_mode_refuses_only_user_changes_and_logs_the_rest(tmp_path):
    async with secured(tmp_path, "observe") as n1:
        plain, wrong, shop = await n1.client(Credentials()), await n1.client(n1.credentials(token="wrong")), await n1.user("shop", APP)
        for client in (plain, wrong, shop):
            await client.put("app/x", "")
            await client.get("secret")
            with pytest.raises(Forbidden):
                await client.group("_access").query(b"", timeout=PATIENCE_S)

        listed = {(user, method, reason) for user, _, method, reason, *_ in await n1.admin.call("access_refused")}
        assert {"user shop is not allowed to read 'secret' in group default", "user shop is not allowed to administer"} == {
            row[2] for row in listed if row[0]
        }
        assert {"login", "propose", "query"} <= {method for user, method, _ in listed if not user}


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("audit", ["changes", "writes"])
async def test_the_audit_log_has_changes_and_refusals_and_no_value_or_secret(tmp_path, capsys, audit):
    async with secured(tmp_path, audit=audit) as n1:
        shop = await n1.user("shop", may("write", "app/"))
        await shop.put("app/x", "a value")
        with pytest.raises(Forbidden):
            await shop.put("other", "a value")
        await n1.admin.call("backup", "default")

    assert [
        ("ada", "allowed", "role allow shop write the keys with prefix 'app/' in group default"),
        ("ada", "allowed", "user add shop ['shop']"),
        ("ada", "allowed", "user token shop"),
        *([("shop", "allowed", "write 'app/x' in group default")] if audit == "writes" else []),
        ("shop", "refused", "user shop is not allowed to write 'other' in group default"),
        ("ada", "allowed", "backup of group default"),
    ] == [(line["user"], line["outcome"], line["what"]) for line in audit_lines(capsys)]


@pytest.mark.full
async def test_a_connection_that_has_ended_is_freed_without_the_garbage_collector(tmp_path):
    def connection_count():
        return sum(type(each) is ServerConnection for each in gc.get_objects())

    async with secured(tmp_path) as n1:
        shop = await n1.add("shop", APP)
        gc.disable()
        try:
            before = connection_count()
            await (await n1.client(shop)).close()

            await until(lambda: connection_count() <= before)
        finally:
            gc.enable()


@pytest.mark.full
async def test_a_refused_login_leaves_no_reference_cycles(tmp_path):
    async with secured(tmp_path) as n1:
        client = Client(n1.address, credentials=n1.credentials(token="wrong"))
        with no_reference_cycles():
            # The client keeps the latest refusal, so only an earlier one can become garbage.
            errors = [(await asyncio.gather(client.get("key"), return_exceptions=True))[0] for _ in range(3)]
        await client.close()

    assert [Forbidden] * 3 == list(map(type, errors))


@pytest.mark.full
async def test_refused_tls_connections_leave_no_reference_cycles(tmp_path):
    async with secured(tmp_path) as n1:
        client = Client(reserved_address(), credentials=n1.credentials(token="any"), timeout=0.3)
        with no_reference_cycles(), suppress(Unavailable):
            await client.get("key")
        await client.close()
