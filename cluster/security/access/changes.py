"""The commands that change users and roles, as sent by the CLI and stored in the log. This module has no slow imports."""

import re
from enum import StrEnum

from quorate.cluster.security.access.grants import Grant
from quorate.cluster.wire.permissions import Verb

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.@-]{0,63}")
"""The pattern for a user or role name."""
ALL_VERBS = b"all"
"""The query for all users and roles. A node of 0.6.0 omits grants of `compact` from the result of any other query."""


class Change(StrEnum):
    """The kind of change to a user or role. The comment on each enum member lists the command arguments that follow the user or
    role name.
    """

    ADD_USER = "user add"  # A list of roles.
    REMOVE_USER = "user remove"
    SET_ROLES = "user roles"  # A list of roles.
    ADD_TOKEN = "user token"  # The token's digest.
    RETIRE_TOKEN = "user token --retire"
    SET_PASSWORD = "user password"  # The password's digest, or empty bytes to remove the password.
    LIMIT = "user limit"  # The connection limit and the rate limit. Nil leaves a limit unchanged.
    ALLOW = "role allow"  # A list of grants.
    REVOKE = "role revoke"  # A list of grants.
    REMOVE_ROLE = "role remove"
    ADD_SIGNING_KEY = (
        "signing key add"  # The name is empty. The key, its end in Unix seconds, and the end of the key that it replaces or 0.
    )
    # The changes of etcd's Auth service. Composing them of the others would lose concurrent changes.
    CREATE_USER = "etcd user add"  # The password's digest, or empty bytes.
    ASSIGN_ROLE = "etcd user grant-role"  # A role, and the grants with which to create it if it is missing. Without any, it must exist.
    UNASSIGN_ROLE = "etcd user revoke-role"  # A role.
    CREATE_ROLE = "etcd role add"  # A list of grants.
    DELETE_ROLE = "etcd role delete"  # Unlike REMOVE_ROLE, it unassigns the role first.
    SET_RANGE = "etcd role permission"  # The verbs that replace the role's read and write grants on a range, and the group, start and end.


def grant_of(row: object) -> Grant:
    """Decodes a grant. Raises ValueError if the row is invalid."""
    match row:
        case [Verb.READ | Verb.WRITE as verb, str(group), bytes(start), bytes(end)] if group and (not end or start < end):
            return Grant(Verb(str(verb)), group, start, end)
        case [Verb.COMPACT, str(group), b"", b""] if group:
            return Grant(Verb.COMPACT, group)
        case [Verb.OPERATE | Verb.ADMINISTER as verb, "", b"", b""]:
            return Grant(Verb(str(verb)))
    raise ValueError(
        'a grant must have the form [verb, group, start, end]; "read" and "write" require a group and a valid key range, '
        '"compact" requires only a group, and the other verbs allow neither'
    )
