"""Permissions and accounts, without a node."""

import asyncio
import json
from itertools import product
from random import Random
from types import SimpleNamespace

import pytest
from msgpack import packb

from quorate import BadRequest, Overloaded, Unavailable
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.permissions import permissions_to_use_lease
from quorate.cluster.security.access.accounts import Accounts, User, describe
from quorate.cluster.security.access.audit import REFUSALS_PER_S_MAX, Audit, Request
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.control import AccessControl, Principal
from quorate.cluster.security.access.grants import Grant, PermissionSet
from quorate.cluster.security.access.secrets import CHECKS_MAX, PasswordChecker, password_digest
from quorate.cluster.wire.permissions import OPERATOR, LeaseKeyPermission, Permission, Verb
from quorate.errors import NotLeader
from quorate.protocols.core import Entry, Kind

BOUNDS = [b"", b"a", b"a\0", b"ab", b"b", b"c", b"\xff"]
RANGES = [(start, end) for start, end in product(BOUNDS, BOUNDS) if not end or start < end]


def keys(start, end):
    return {key for key in BOUNDS if start <= key and (not end or key < end)}


def apply(accounts, command):
    return accounts.apply(Entry(1, 1, 0, Kind.COMMAND, packb(command)))


def image(accounts):
    return b"".join(accounts.freeze()())


def test_a_range_is_allowed_exactly_if_each_of_its_keys_is():
    rng = Random(1)
    for _ in range(300):
        given = rng.sample(RANGES, rng.randint(0, 4))
        others = [Grant(Verb.WRITE, "g"), Grant(Verb.READ, "other"), Grant(Verb.OPERATE)]
        rights = PermissionSet([*others, *(Grant(Verb.READ, "g", *each) for each in given)], b"me")
        allowed = set().union(*(keys(*each) for each in given))

        assert [keys(*each) <= allowed for each in RANGES] == [rights.allow(Permission(Verb.READ, "g", *each)) for each in RANGES], given
        writing = PermissionSet([Grant(Verb.READ, "g"), *(Grant(Verb.WRITE, "g", *each) for each in given)], b"me")
        assert allowed == {key for key in BOUNDS if writing.allow_writing("g", key)}
        assert bool(given) == rights.allow(Permission(Verb.READ, "g", None))


def test_no_command_breaks_the_accounts_a_refused_one_changes_nothing_and_a_snapshot_keeps_all():
    rng, accounts, done = Random(2), Accounts(), set()
    accounts.version = accounts.newest_version
    grants = [[["read", "g", b"a", b"b"]], [["operate", "", b"", b""]], [["read", "g", b"b", b"a"]]]
    values = [*grants, [], ["a"], ["b"], [1], [[]], [b"a"], None, 3, -1, b"", b"x" * 32, b"y" * 32, b"z" * 32, b"p" * 48, {}, "a"]
    for _ in range(12_000):
        command = [rng.choice(list(Change)), rng.choice(["a", "b", "node:n1", 1]), *rng.sample(values, rng.choice([0, 1, 1, 1, 1, 2]))]
        if command[0] == Change.ADD_SIGNING_KEY and rng.random() < 0.5:
            command[1:] = "", rng.choice([b"x" * 32, b"x", None]), rng.choice([1, 2, None]), rng.choice([0, 1, 2, "a"])
        elif command[0] in (Change.ASSIGN_ROLE, Change.UNASSIGN_ROLE) and rng.random() < 0.5:
            command[2:] = rng.choice(["a", "b", "node:n1"]), *rng.sample([*grants, []], rng.choice([0, 1]))
        elif command[0] == Change.SET_RANGE and rng.random() < 0.5:
            command[2:] = rng.sample(["read", "write", "administer", 1], rng.randrange(3)), *rng.choice(grants)[0][1:]
        before, copy = image(accounts), Accounts()
        assert "xxxx" not in describe(packb(command))
        if apply(accounts, command):
            assert before == image(accounts)
            continue
        done.add(command[0])
        list(copy.restore([image(accounts)[:5], image(accounts)[5:]]))
        assert (accounts.users, accounts.roles, accounts.users_by_token) == (copy.users, copy.roles, copy.users_by_token)
        assert accounts.signing_keys == copy.signing_keys
        assert all(name != "node:n1" and set(user.roles) <= accounts.roles.keys() for name, user in accounts.users.items())
        assert b"xxxx" not in accounts.query(b"")

    assert set(Change) - {Change.LIMIT, Change.REVOKE} <= done


def test_a_node_that_has_not_caught_up_serves_only_administrators():
    audit = Audit("n1", lambda: 0)
    control = AccessControl(
        is_required=True, administrators=["ada"], audit=audit, audits_writes=False, is_node=bool, now_ms=int, connections_max=1
    )

    assert "ada" == control.authorize(Request("ada", "", "status"), OPERATOR).name
    with pytest.raises(Unavailable, match="has not loaded the users"):
        control.authorize(Request("shop", "", "status"), OPERATOR)


@pytest.mark.interpreted("fakes an Applier")
def test_a_new_leader_does_not_take_an_unknown_lease_with_a_small_id_for_an_expired_one():
    replica = SimpleNamespace(machine=KeyValueMachine(), applier=SimpleNamespace(index=100), is_leader=True, serving=False)
    replica.not_leader = lambda: NotLeader("the log is not applied yet")

    assert [] == list(permissions_to_use_lease(replica, 0))
    with pytest.raises(NotLeader):
        list(permissions_to_use_lease(replica, 7))
    replica.serving = True
    assert [] == list(permissions_to_use_lease(replica, 7))


def test_a_rate_limit_allows_a_burst_of_one_second_and_then_a_steady_rate():
    principal, passed = Principal("shop", User((), rate_max=10), []), []
    for now_ms in [5_000] * 20 + [5_500] * 20:
        try:
            principal.count_request(now_ms)
            passed.append(now_ms)
        except Overloaded as error:
            assert "user shop has exceeded the limit of 10" in error.message

    assert [5_000] * 10 + [5_500] * 5 == passed


def test_a_flood_of_refusals_is_counted_in_the_audit_log_and_hides_no_other_user():
    lines, now_ms = [], 0
    audit = Audit("n1", lambda: now_ms, lambda line: lines.append(json.loads(line)))
    for user in [""] * (REFUSALS_PER_S_MAX + 7) + ["shop"]:
        audit.refused(Request(user, "here", "query"), "no")
    now_ms = 1_000
    audit.refused(Request("", "here", "query"), "no")

    assert [("shop", None), ("", 7)] == [(line["user"], line.get("refusals_left_out")) for line in lines[REFUSALS_PER_S_MAX:]]


async def test_concurrent_logins_share_one_password_check_regardless_of_unicode_normalization():
    checker, digest = PasswordChecker(), password_digest("caf\u00e9 au lait, please")

    assert all(await asyncio.gather(*(checker.matches("cafe\u0301 au lait, please", digest) for _ in range(10 * CHECKS_MAX))))
    assert not await checker.matches("cafe\u0301 au lait, please", b"")
    with pytest.raises(BadRequest, match="12 to"):
        password_digest("too short")


@pytest.mark.full
async def test_pending_password_checks_are_bounded_and_a_verified_password_does_not_wait():
    checker, digest = PasswordChecker(), password_digest("the right password")
    await checker.matches("the right password", digest)

    guesses = [*map(str, range(CHECKS_MAX + 1)), "the right password"]
    *wrong, beyond, right = await asyncio.gather(*(checker.matches(guess, digest) for guess in guesses), return_exceptions=True)

    assert ([False] * CHECKS_MAX, Overloaded, True) == (wrong, type(beyond), right)


@pytest.mark.parametrize(
    ("attached", "is_allowed"), [({b"a", b"ab"}, True), ({b"a", b"c"}, True), ({b"a", b"b", b"c"}, False), ((), False)]
)
def test_a_lease_of_another_user_needs_a_permission_on_each_of_its_keys(attached, is_allowed):
    need = LeaseKeyPermission(Verb.WRITE, "g", owner=b"owner")
    need.keys = attached

    assert is_allowed == PermissionSet([Grant(Verb.WRITE, "g", b"a", b"b"), Grant(Verb.WRITE, "g", b"c", b"d")], b"me").allow(need)
    assert PermissionSet([], b"owner").allow(need)
