"""The changes of users and roles, as the command line sends them and the log holds them. It imports nothing slow."""

import re
from enum import StrEnum

from quorate.cluster.security.access.rights import Grant
from quorate.cluster.wire.needs import Verb

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}")
"""Of a user or a role."""


class Change(StrEnum):
    """What follows the name of the user or role is given beside each."""

    ADD_USER = "user add"  # roles
    REMOVE_USER = "user remove"
    SET_ROLES = "user roles"  # roles
    ADD_TOKEN = "user token"  # digest
    RETIRE_TOKEN = "user token --retire"
    SET_PASSWORD = "user password"  # digest, or empty for none
    LIMIT = "user limit"  # connections, rate: nil leaves one as it is
    ALLOW = "role allow"  # grants
    REVOKE = "role revoke"  # grants
    REMOVE_ROLE = "role remove"


def grant_of(row: object) -> Grant:
    """ValueError if it is none."""
    match row:
        case [Verb.READ | Verb.WRITE as verb, str(group), bytes(start), bytes(end)] if group and (not end or start < end):
            return Grant(Verb(str(verb)), group, start, end)
        case [Verb.OPERATE | Verb.ADMINISTER as verb, "", b"", b""]:
            return Grant(Verb(str(verb)))
    raise ValueError("no right")
