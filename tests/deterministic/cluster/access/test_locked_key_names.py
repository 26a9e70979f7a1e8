"""A conflict with a prepared transaction names a key only if the request has named it."""

import pytest

from quorate.cluster.service import commands
from quorate.cluster.service.keyvalue import KeyValueMachine
from quorate.protocols.core import Entry

LEASE = 1


@pytest.mark.parametrize(
    ("operation", "subject"),
    [
        (commands.delete("SECRET"), "the key b'SECRET'"),
        (commands.delete_range("A", "Z"), "a key of the range"),
        (commands.lease_revoke(LEASE), f"a key of lease {LEASE}"),
    ],
)
def test_a_locked_key_is_named_only_to_those_who_named_it(operation, subject):
    machine = KeyValueMachine()
    prepare = (commands.PREPARE, "t1", 1, [], [], [(b"SECRET", b"y", 0)])
    for index, each in enumerate([commands.lease_grant(60_000), commands.put("SECRET", "x", lease=LEASE), prepare, operation], start=LEASE):
        result = machine.apply(Entry(index=index, term=1, origin=0, kind=0, data=commands.encode(each)))

    assert commands.error_of(result).message.startswith(f"{subject} is locked by t1")
