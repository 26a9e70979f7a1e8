"""Signed tokens and the replicated keys that sign them, without a node."""

import pytest
from msgpack import packb

from quorate import BadRequest
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.cluster.security.access import signed_tokens
from quorate.cluster.security.access.accounts import Accounts
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.signed_tokens import KEY_LIFE_S, TOKEN_LIFE_S, SigningKey, is_valid, issue
from quorate.protocols.core import Entry, Kind
from quorate.protocols.shared.sessions import plain

NOW_S = 1_000_000
KEY, OTHER_KEY = SigningKey(b"k" * 32, NOW_S + KEY_LIFE_S), SigningKey(b"o" * 32, NOW_S + 2 * KEY_LIFE_S)
DIGEST = b"d" * 48


def apply(machine, command):
    return machine.apply(Entry(1, 1, 0, Kind.COMMAND, command))


def adding(key, replaced=None):
    return packb((Change.ADD_SIGNING_KEY, "", *key, replaced.ends_unix_s if replaced else 0))


def image(machine):
    return b"".join(machine.freeze()())


def test_a_token_is_valid_only_with_its_key_and_its_password_and_until_it_expires():
    token = issue(KEY, "shop", DIGEST, NOW_S)

    assert "shop" == signed_tokens.claimed_user(token)
    assert is_valid(token, [OTHER_KEY, KEY], DIGEST, NOW_S + TOKEN_LIFE_S - 1)
    assert not is_valid(token, [KEY], DIGEST, NOW_S + TOKEN_LIFE_S)
    assert not is_valid(token, [OTHER_KEY], DIGEST, NOW_S)
    assert not is_valid(token, [KEY], b"e" * 48, NOW_S)
    assert not is_valid(issue(KEY, "shop", b"", NOW_S), [KEY], b"", NOW_S)
    assert DIGEST.hex()[:8] not in token
    assert DIGEST.decode()[:8] not in token


def test_a_token_with_any_changed_character_is_invalid():
    token = issue(KEY, "shop", DIGEST, NOW_S)
    changed = {token[:at] + other + token[at + 1 :] for at in range(len(token)) for other in ("", "9", ":", "é")} - {token}

    assert not any(signed_tokens.claimed_user(each) and is_valid(each, [KEY], DIGEST, NOW_S) for each in changed)


def test_a_key_from_an_old_backup_cannot_sign_a_valid_token():
    assert not is_valid(issue(KEY, "shop", DIGEST, KEY.ends_unix_s), [KEY], DIGEST, KEY.ends_unix_s)


def test_a_key_is_replaced_hours_before_its_successor_is_used_and_no_token_ends_early():
    accounts, added_s, issued = Accounts(), {}, []
    for now_s in range(NOW_S, NOW_S + 4 * KEY_LIFE_S, TOKEN_LIFE_S // 2):
        if signed_tokens.needs_new_key(keys := accounts.signing_keys, now_s):
            key = SigningKey(b"%32d" % now_s, now_s + KEY_LIFE_S)
            apply(accounts, adding(key, keys[-1] if keys else None))
            added_s[key] = now_s
        key = signed_tokens.key_for_signing(accounts.signing_keys, now_s)
        issued = [*issued[-1:], issue(key, "shop", DIGEST, now_s)]

        assert added_s[key] == NOW_S or now_s - added_s[key] > KEY_LIFE_S // 4
        assert all(is_valid(token, accounts.signing_keys, DIGEST, now_s) for token in issued)
    assert (8, 2) == (len(added_s), len(accounts.signing_keys))


def test_only_the_first_of_two_concurrent_keys_is_stored():
    accounts = Accounts()

    assert [b"", b""] == [apply(accounts, adding(key)) for key in (KEY, OTHER_KEY)]
    assert (KEY,) == accounts.signing_keys


@pytest.mark.parametrize("version", [3, COMMANDS_VERSION])
def test_a_key_is_refused_and_leaves_no_trace_until_the_log_has_version_3(version):
    machine = GroupMachine(accounts := Accounts())
    apply(machine, machine.mark(2))
    machine.allowed_version = lambda: 2

    with pytest.raises(BadRequest, match="upgrade"):
        machine.check(plain(adding(KEY)))
    assert apply(Accounts(), packb(("unknown",))) == apply(accounts, adding(KEY))
    assert packb((1, 0, 0)) == image(accounts)

    apply(machine, machine.mark(version))
    machine.check(plain(adding(KEY)))
    apply(machine, plain(adding(KEY)))
    assert (KEY,) == accounts.signing_keys


def test_a_snapshot_has_the_keys_but_a_query_and_a_restored_cluster_do_not():
    machine, copy = GroupMachine(accounts := Accounts()), GroupMachine(copied := Accounts())
    apply(machine, machine.mark(COMMANDS_VERSION))
    apply(machine, plain(adding(KEY)))
    list(copy.restore([image(machine)]))

    assert (KEY,) == copied.signing_keys
    assert KEY.secret not in accounts.query(b"")
    copy.begin_anew(100)
    assert KEY.secret not in image(copy)
