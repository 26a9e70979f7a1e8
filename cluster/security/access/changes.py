"""The commands that change users and roles, as sent by the CLI and stored in the log. This module has no slow imports."""

import re
from enum import StrEnum

from quorate.cluster.security.access.grants import Grant
from quorate.cluster.wire.permissions import Verb

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}")
"""The pattern for a user or role name."""


class Change(StrEnum):
    """The kind of change. Each member's comment lists the arguments that follow the user or role name."""

    ADD_USER = "user add"  # roles
    REMOVE_USER = "user remove"
    SET_ROLES = "user roles"  # roles
    ADD_TOKEN = "user token"  # digest
    RETIRE_TOKEN = "user token --retire"
    SET_PASSWORD = "user password"  # digest, or empty to remove the password
    LIMIT = "user limit"  # connections and rate, where nil leaves a limit unchanged
    ALLOW = "role allow"  # grants
    REVOKE = "role revoke"  # grants
    REMOVE_ROLE = "role remove"


def grant_of(row: object) -> Grant:
    """Decodes a grant. Raises ValueError if the row is invalid."""
    match row:
        case [Verb.READ | Verb.WRITE as verb, str(group), bytes(start), bytes(end)] if group and (not end or start < end):
            return Grant(Verb(str(verb)), group, start, end)
        case [Verb.OPERATE | Verb.ADMINISTER as verb, "", b"", b""]:
            return Grant(Verb(str(verb)))
    raise ValueError("invalid grant")
