"""The changes of users and roles that a replica or a client of the previous release does not know."""

import pytest
from msgpack import packb

from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.security.access.accounts import Accounts
from quorate.cluster.security.access.changes import Change
from quorate.cluster.wire.stored_messages import StoredMessage
from quorate.errors import BadRequest
from quorate.protocols.shared.sessions import plain
from tests.contracts.machine import entry

COMPACT = ["compact", "default", b"", b""]


@pytest.mark.parametrize("change", [(Change.ALLOW, "app", [COMPACT]), (Change.CREATE_ROLE, "app", []), (Change.CREATE_USER, "app", b"")])
def test_a_newer_change_is_invalid_until_the_upgrade_is_finished(change):
    machine = GroupMachine(Accounts())
    envelopes = machine.mark(3), plain(packb(change)), machine.mark(4), plain(packb(change))

    _, before, _, after = (machine.apply(entry(index, envelope))[1:] for index, envelope in enumerate(envelopes, 1))

    assert (StoredMessage.INVALID_CHANGE.stored.encode(), b"") == (before, after)


def test_a_leader_names_the_unfinished_upgrade():
    machine = GroupMachine(Accounts())
    machine.allowed_version = lambda: 3
    machine.apply(entry(1, machine.mark(3)))

    with pytest.raises(BadRequest, match="quorate upgrade finish"):
        machine.check(plain(packb((Change.UNASSIGN_ROLE, "shop", "app"))))
