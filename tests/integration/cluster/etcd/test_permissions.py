"""Every method of the etcd port: with no user, with users who lack the permission, and with one who has it."""

import pytest

from quorate.backoff import Backoff
from quorate.cluster.etcd import group, status
from quorate.cluster.etcd.messages import METHODS, USER_METHODS
from quorate.cluster.etcd.status import RpcError
from quorate.cluster.kv_api import commands
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.wire.permissions import Verb
from tests.support.etcd.secured import secured_etcd
from tests.support.secured import may
from tests.support.waiting import PATIENCE_S

ROLES = {
    "reader": may("read", "app/"),
    "writer": may("write", "app/"),
    "both": may("read,write", "app/"),
    "all-reader": may("read"),
    "operator": [Grant(Verb.OPERATE)],
    "elsewhere": may("read,write", group="orders") + [Grant(Verb.COMPACT, "orders")],
    "compactor": [Grant(Verb.COMPACT, "default")],
}
USERS, NONE, OPERATOR, BOTH, ALL_READER = set(ROLES), set(), {"operator"}, {"both"}, {"all-reader"}
READERS, WRITERS, ANYBODY = {"reader", "both", "all-reader"}, {"writer", "both"}, {*ROLES, "nobody", "stranger"}
APP, KEY, FOREIGN, EMPTY, MISSING = {"key": b"app/", "range_end": b"app0"}, {"key": b"app/k"}, 7, 8, 9
"""FOREIGN is a lease of the administrator with the key `secret`, EMPTY is one without keys, and MISSING was never granted."""
SECRET, LEADER = {"key": b"secret"}, {"key": b"app/e/1", "rev": 1}

TABLE = [
    (READERS, "Range", APP),
    (ALL_READER, "Range", {"key": b"app/", "range_end": b"\0", "limit": 1}),
    (ALL_READER, "Range", SECRET | {"count_only": True, "serializable": True}),
    (WRITERS, "Put", KEY),
    (WRITERS, "Put", KEY | {"ignore_value": True}),
    (WRITERS, "Put", KEY | {"lease": MISSING}),
    (BOTH, "Put", KEY | {"prev_kv": True}),
    (NONE, "Put", SECRET),
    (NONE, "Put", KEY | {"lease": FOREIGN}),
    (NONE, "Put", KEY | {"lease": FOREIGN, "ignore_value": True}),
    (WRITERS, "DeleteRange", APP),
    (BOTH, "DeleteRange", APP | {"prev_kv": True}),
    (NONE, "DeleteRange", {"key": b"app/", "range_end": b"\0"}),
    (READERS, "Txn", {}),
    (READERS, "Txn", {"compare": [APP], "success": [{"request_range": KEY}]}),
    (WRITERS, "Txn", {"success": [{"request_put": KEY}]}),
    (BOTH, "Txn", {"compare": [KEY], "success": [{"request_put": KEY}]}),
    (ALL_READER, "Txn", {"compare": [{"key": b"app/", "range_end": b"z"}]}),
    (ALL_READER, "Txn", {"failure": [{"request_txn": {"compare": [SECRET]}}]}),
    (NONE, "Txn", {"failure": [{"request_txn": {"failure": [{"request_delete_range": SECRET}]}}]}),
    (NONE, "Txn", {"success": [{"request_put": KEY}, {"request_range": SECRET}]}),
    (NONE, "Txn", {"success": [{"request_txn": {"success": [{"request_put": KEY | {"lease": FOREIGN}}]}}]}),
    (OPERATOR | {"compactor"}, "Compact", {"revision": 1 << 40}),
    (READERS, "Watch", {"create_request": APP}),
    (ALL_READER, "Watch", {"create_request": {"range_end": b"\0"}}),
    (WRITERS, "LeaseGrant", {"TTL": 600}),
    (WRITERS, "LeaseRevoke", {"ID": MISSING}),
    (NONE, "LeaseRevoke", {"ID": FOREIGN}),
    (NONE, "LeaseRevoke", {"ID": EMPTY}),
    (USERS, "LeaseKeepAlive", {"ID": MISSING}),
    (NONE, "LeaseKeepAlive", {"ID": FOREIGN}),
    (READERS, "LeaseTimeToLive", {"ID": MISSING}),
    (ALL_READER, "LeaseTimeToLive", {"ID": FOREIGN}),
    (ALL_READER, "LeaseLeases", {}),
    (USERS, "MemberList", {}),
    (USERS, "Status", {}),
    (USERS, "Alarm", {}),
    (OPERATOR, "Defragment", {}),
    (OPERATOR, "MoveLeader", {"targetID": 1}),
    (OPERATOR, "MemberRemove", {"ID": 1}),
    (OPERATOR, "MemberPromote", {"ID": 1}),
    (OPERATOR, "HashKV", {}),
    *((NONE, method, {}) for method in ("Snapshot", *USER_METHODS)),
    (BOTH, "UserGet", {"name": "both"}),
    (BOTH, "RoleGet", {"role": "both"}),
    (NONE, "UserDelete", {"name": "both"}),
    (ANYBODY, "Authenticate", {"name": "reader", "password": "x" * 2_000}),
    (ANYBODY, "AuthStatus", {}),
    (BOTH, "Lock", {"name": b"app/l"}),
    (NONE, "Lock", {"name": b"app/m", "lease": FOREIGN}),
    (WRITERS, "Unlock", KEY),
    (BOTH, "Campaign", {"name": b"app/e"}),
    (NONE, "Campaign", {"name": b"e"}),
    (BOTH, "Proclaim", {"leader": LEADER}),
    (NONE, "Proclaim", {"leader": LEADER | {"lease": FOREIGN}}),
    (READERS, "Leader", {"name": b"app/e"}),
    (READERS, "Observe", {"name": b"app/e"}),
    (BOTH, "Resign", {"leader": LEADER}),
]


async def is_denied(caller, method, fields):
    try:
        response = await caller(method, **fields)
    except RpcError as error:
        assert error.code not in (status.Code.UNAVAILABLE, status.Code.INTERNAL), (method, error)
        return (error.code, error.message) in (status.PERMISSION_DENIED, status.USER_EMPTY)
    return method == "Watch" and response.cancel_reason.endswith(status.PERMISSION_DENIED[1])


def test_the_table_has_every_method():
    assert METHODS.keys() == {method for _, method, _ in TABLE}


@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.full)])
async def test_each_method_serves_exactly_the_users_who_have_its_permissions(tmp_path, count):
    async with secured_etcd(tmp_path, count=count) as cluster:
        node = cluster.follower if count > 1 else cluster.node
        callers = {name: await cluster.etcd_user(name, grants, node) for name, grants in ROLES.items()}
        callers |= {"nobody": cluster.caller(node=node), "stranger": cluster.caller(certificate="eve", node=node)}
        admin = cluster.caller(certificate="ada")
        for lease in (FOREIGN, EMPTY):
            await admin("LeaseGrant", ID=lease, TTL=600)
        await admin("Put", **SECRET, lease=FOREIGN)

        for allowed, method, fields in TABLE:
            served = {name for name, caller in callers.items() if not await is_denied(caller, method, fields)}
            assert allowed == served, (method, fields)
        assert [FOREIGN] == [kv.lease for kv in (await admin("Range", **SECRET)).kvs]


async def test_a_lease_belongs_to_its_user_on_both_ports_and_no_response_names_an_unreadable_key(tmp_path, monkeypatch):
    async with secured_etcd(tmp_path) as cluster:
        credentials = await cluster.add("shop", may("read,write", "app/") + may("write", "drop/"))
        shop, native, admin = cluster.caller(credentials.token), await cluster.client(credentials), cluster.caller(certificate="ada")
        lease = (await shop("LeaseGrant", TTL=600)).ID
        await native.put("app/k", "", lease=lease)
        await admin("Put", **SECRET, lease=lease)

        assert 600 == (await shop("LeaseKeepAlive", ID=lease)).TTL
        assert [b"app/k"] == (await shop("LeaseTimeToLive", ID=lease, keys=True)).keys
        assert 0 == (await shop("LeaseKeepAlive", ID=MISSING)).TTL
        assert -1 == (await shop("LeaseTimeToLive", ID=MISSING)).TTL
        assert status.LEASE_NOT_FOUND == await shop.error("Put", **KEY, lease=MISSING) == await shop.error("LeaseRevoke", ID=MISSING)
        assert (await shop("Txn", failure=[{"request_put": KEY | {"lease": MISSING}}])).succeeded

        await admin("Put", key=b"drop/hidden")
        writes = [(key, b"", 0) for key in (b"drop/hidden", b"secret")]
        await cluster.admin.propose(commands.encode(commands.prepare("t1", 1, [], [], writes)), timeout=PATIENCE_S)
        monkeypatch.setattr(group, "LOCKED_BACKOFF_MS", Backoff(1 << 30, 1 << 30))  # The write does not wait for the transaction.
        errors = [await shop.error("DeleteRange", key=b"drop/", range_end=b"drop0"), await shop.error("LeaseRevoke", ID=lease)]

        assert [True, True] == [message.startswith("a key is locked") for _, message in errors], errors
