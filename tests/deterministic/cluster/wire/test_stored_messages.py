"""Sessions store error results, so their text is the same in every release. Clients reword it for users."""

from pathlib import Path
from string import Formatter

import pytest
from msgpack import packb, unpackb

from quorate import BadRequest, InMemoryBackend, txn
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.decoding import error_of
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.security.access.accounts import Accounts
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.wire.permissions import Verb
from quorate.cluster.wire.stored_messages import StoredMessage, reword
from quorate.protocols.shared.sessions import in_session, open_session
from tests.contracts.machine import entry

NOT_A_NUMBER = "is an integer from 0 to 2**63 - 1"
IS_LOCKED = "is locked by t1, a branch of a transaction that has not ended yet; nothing was written, try again"


def test_the_stored_codes_and_texts_are_those_of_earlier_releases():
    pinned = Path(__file__).with_name("stored_messages.txt").read_text("utf-8").splitlines()
    assert sorted(f"{message.name}: {message.stored}" for message in StoredMessage) == sorted(pinned)


@pytest.mark.parametrize("message", StoredMessage, ids=lambda message: message.name)
def test_a_stored_message_is_reworded_and_keeps_all_of_its_fields(message):
    conversions = {field: conversion for _, field, _, conversion in Formatter().parse(message.stored) if field}
    fields = {field: f"{{{field}}}\n" for field in conversions}
    written = {field: repr(value) if conversions[field] else value for field, value in fields.items()}
    shown = reword(message.format(**fields))
    assert shown == message.shown.format(**written)
    assert all(value in shown for value in written.values())


def test_other_text_is_not_reworded():
    for text in ("", "a message of a newer {release}", "a value is bytes, and more"):
        assert reword(text) == text


@pytest.mark.parametrize(
    ("command", "stored"),
    [
        ((codes.PUT, b"k", b"v"), f"the key b'k' {IS_LOCKED}"),
        ((codes.LEASE_REVOKE, 1), f"lease 1 {IS_LOCKED}"),
        ((codes.LEASE_REVOKE, -1), f"a lease id {NOT_A_NUMBER}"),
        ((codes.LEASE_GRANT, -1, 0), f"a TTL {NOT_A_NUMBER}"),
        ((codes.COMPACT, -1), f"a revision {NOT_A_NUMBER}"),
        ((codes.DELETE_RANGE, b"", b"", -1, 0), f"a limit {NOT_A_NUMBER}"),
        ((codes.PREPARE, "t2", 1, [], [(b"", b"", 0, -1)], []), f"a count {NOT_A_NUMBER}"),
        ((codes.FINISH, "t1", -1, True), f"the time at which a transaction began {NOT_A_NUMBER}"),
    ],
)
def test_the_key_value_machine_returns_the_stored_text_and_the_client_rewords_it(command, stored):
    machine = KeyValueMachine()
    machine.apply(entry(1, packb((codes.LEASE_GRANT, 1_000, 0))))
    machine.apply(entry(2, packb((codes.PREPARE, "t1", 1, [], [], [(b"k", b"v", 1)]))))
    result = machine.apply(entry(3, packb(command)))
    assert unpackb(result)[1] == stored
    assert error_of(result).message == reword(stored) != stored


def test_a_redacted_conflict_is_reworded():
    assert reword(f"a key {IS_LOCKED}").startswith("a key is locked by branch t1 of an unfinished transaction")


@pytest.mark.parametrize(
    ("start", "end", "keys"),
    [
        (b"", b"", "all keys"),
        (b"a", b"a\0", "'a'"),
        (b"a", b"b", "the keys with prefix 'a'"),
        (b"a", b"", "the keys from 'a' on"),
        (b"a", b"c", "the keys from 'a' to before 'c'"),
    ],
)
def test_a_missing_grant_is_stored_in_fixed_words_and_shown_as_the_role_list_shows_it(start, end, keys):
    accounts, grant = Accounts(), Grant(Verb.READ, "default", start, end)
    accounts.apply(entry(1, packb((Change.ALLOW, "app", []))))
    stored = accounts.apply(entry(2, packb((Change.REVOKE, "app", [grant])))).decode()
    assert stored == f"role app was not given the right to read {keys} in group default; revoke a right as `quorate role list` shows it"
    assert reword(stored).startswith(f"role app was not granted permission to {grant};")


@pytest.mark.parametrize("version", [3, 4])
@pytest.mark.parametrize(
    ("inner", "command", "text"),
    [
        (KeyValueMachine, (codes.LEASE_REVOKE, 7), StoredMessage.LEASE_NOT_FOUND.format(id=7)),
        (Accounts, (Change.REMOVE_USER, "ada"), StoredMessage.USER_NOT_FOUND.format(name="ada")),
    ],
)
def test_from_version_4_a_session_stores_a_code_and_every_attempt_still_gets_the_text(inner, command, text, version):
    machine = GroupMachine(inner())
    machine.apply(entry(1, machine.mark(version)))
    machine.apply(entry(2, open_session(bytes(16), 1_000)))

    first, retried = (machine.apply(entry(index, in_session(2, 1, 0, packb(command)))) for index in (3, 4))

    snapshot = b"".join(machine.freeze()())
    assert (version == 3, version == 4) == (text.encode() in snapshot, text.code.encode() in snapshot)
    assert first == retried
    assert text == (first[1:].decode() if inner is Accounts else unpackb(first[1:])[1])


@pytest.mark.parametrize(
    ("when", "then", "advice"),
    [([txn.value("a") == "b"], [], "== and !="), ([], [[txn.get("a")]], "a flat list"), ([], [txn.absent("a")], "belong in `when`")],
)
async def test_the_error_of_a_malformed_transaction_says_how_to_build_it(when: list, then: list, advice: str) -> None:
    with pytest.raises(BadRequest, match=advice):
        await InMemoryBackend().store.transaction(when, then)
