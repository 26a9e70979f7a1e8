"""No refusal, listing or fact names a key that its user may not read."""

from types import SimpleNamespace

import pytest

from quorate import Forbidden, Lock
from quorate.cluster.kv.permissions import redacted
from quorate.cluster.kv_api import codes, commands
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.wire.permissions import Verb
from quorate.cluster.wire.stored_messages import StoredMessage
from quorate.primitives.backends.interface import SUBSCRIBE
from quorate.primitives.backends.waiter import DESCRIPTION_START
from quorate.protocols.shared import sessions
from tests.support.secured import may, secured
from tests.support.waiting import PATIENCE_S, until

SECRET = "logins/SECRET"


async def test_a_refusal_about_a_lease_names_its_keys_only_in_the_audit_log(tmp_path, capsys):
    async with secured(tmp_path) as n1:
        shop, lease = await n1.user("shop", may("read,write", "app/")), await n1.admin.lease(ttl=60)
        await n1.admin.put(SECRET, "x", lease=lease)

        with pytest.raises(Forbidden, match=r"^user shop is not allowed to read the keys of this lease in group default$"):
            await shop.lease_info(lease.id)
        with pytest.raises(Forbidden, match=r"^user shop is not allowed to write the keys of this lease in group default$"):
            await shop.revoke_lease(lease.id)
    assert f"user shop is not allowed to read '{SECRET}'" in capsys.readouterr().err


async def test_the_owner_of_a_lease_sees_only_the_attached_keys_that_it_may_read(tmp_path):
    async with secured(tmp_path) as n1:
        credentials = await n1.add("shop", may("read,write", "app/"))
        shop = await n1.client(credentials)
        lease = await shop.lease(ttl=60)
        await shop.put("app/own", "x", lease=lease)
        await n1.admin.put("_quorate/lock/SECRET\0a", DESCRIPTION_START + b"}", lease=lease.id)

        info = await shop.lease_info(lease.id, keys=True)
        assert (2, [b"app/own"]) == (info.key_count, list(info.keys))
        assert 2 == len((await n1.admin.lease_info(lease.id, keys=True)).keys)
        for who, count in ((credentials, 0), (n1.credentials("ada"), 1)):
            assert count == len((await (await n1.line(who))(SUBSCRIBE, 1, "default", lease.id))[1])


@pytest.mark.full
async def test_an_operator_learns_no_key_from_refusals_or_facts(tmp_path):
    async with secured(tmp_path) as n1:
        shop, operator = await n1.user("shop", may("read", "app/")), await n1.user("operator", [Grant(Verb.OPERATE)])
        with pytest.raises(Forbidden):
            await shop.get(SECRET)
        assert SECRET in str(await n1.admin.call("access_refused"))
        assert ["user shop is not allowed to read certain keys in group default"] == [
            row[3] for row in await operator.call("access_refused")
        ]

        async with Lock("SECRET", on=n1.admin):
            [held] = (await n1.admin.range(prefix="_quorate/lock/")).items
            await n1.admin.put(held.key + b"-waiter", held.value, lease=held.lease)
            await until(lambda: "1 waiting" in str(list(n1.node.facts())))
            assert "SECRET" not in str(list(n1.node.facts())) + str(await operator.call("status"))


@pytest.mark.full
async def test_a_conflict_with_a_transaction_names_only_a_readable_key_but_the_state_machine_names_every_key(tmp_path):
    async with secured(tmp_path) as n1:
        shop = await n1.add("shop", [*may("read,write", "app/"), *may("write", "logins/")])
        lease = await (await n1.client(shop)).lease(ttl=60)
        keys = [b"app/own", SECRET.encode(), b"logins/x is locked by " + b"SECRET" * 20]
        for key in keys:
            await n1.admin.put(key, "x", lease=lease.id if key == keys[1] else 0)
        await n1.admin.propose(commands.encode((codes.PREPARE, "t1", 1, [], [], [(key, b"y", 0) for key in keys])), timeout=PATIENCE_S)
        as_shop, as_admin = await n1.line(shop), await n1.line(n1.credentials("ada"))
        rest = "is locked by t1, a branch of a transaction that has not ended yet; nothing was written, try again"

        for key, operation in [
            (keys[0], commands.delete_range("app/", "app0")),
            (keys[1], commands.delete_range("logins/", "logins0")),
            (keys[1], commands.lease_revoke(lease.id)),
            (keys[2], commands.delete_range("logins/x", "logins0")),
        ]:
            envelope = sessions.plain(commands.encode(operation))
            named = codes.refusal(codes.LOCKED, f"the key {key!r:.80} {rest}", 1, "KEY_LOCKED", {"key": key, "branch": "t1"})
            hidden = codes.refusal(codes.LOCKED, f"a key {rest}", 1)
            assert named == (await as_admin("propose", "default", envelope))[1:]
            assert (named if key == keys[0] else hidden) == (await as_shop("propose", "default", envelope))[1:]
        await n1.admin.propose(commands.encode(commands.finish("t1", 1, commit=False)), timeout=PATIENCE_S)


@pytest.mark.parametrize("reads_everything", [False, True])
def test_a_conflict_without_fields_names_its_key_only_to_a_reader_of_all_keys(reads_everything):
    caller = SimpleNamespace(may_read=lambda group, start, end: reads_everything or bool(end))
    stored = codes.refusal(codes.LOCKED, StoredMessage.KEY_LOCKED.format(key=b"SECRET", branch="t1"), 1)

    assert reads_everything == (b"SECRET" in redacted("default", stored, caller))
