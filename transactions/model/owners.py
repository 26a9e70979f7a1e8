"""Names that say who owns a branch.

Invariant: a branch is given only to a process that offers the branch's whole qualified name. That name has the form
`name@owner+handler+handler`, for example "book@orders+confirm+cancel". The owner of a database's branch is the database's identity, and
that of an action's branch is a service. Branches that older releases registered have only a name.

The qualified name takes the place of the name in the log, so nodes of older releases also match branches to processes correctly.
"""

import re
from collections.abc import Iterable, Mapping

from quorate.errors import BadRequest

SERVICE_LENGTH_MAX = 63
"""The maximum length of a service's name, which is that of a DNS label."""
REASSIGNED_MAX = 50
"""The maximum number of transactions that one request hands to another owner. Each can have a hundred branches."""
AGAIN = "+again"
"""The suffix of a step's name in a second compensation. Older releases do not offer it, because they would pass the wrong branch key."""

Claims = Mapping[str, Mapping[str, str]]
"""Describes, for each thing that only one service may have, the process that has it. See `is_collision`."""


def qualified(name: str, owner: str, handlers: Iterable[str] = ()) -> str:
    """Returns the qualified name, or only the name if there is no owner."""
    return "+".join((f"{name}@{owner}", *handlers)) if owner else name


def plain_name(qualified_name: str) -> str:
    return qualified_name.partition("@")[0]


def names_action(name: str, qualified_name: str) -> bool:
    """Returns True if an operator's `name` refers to the action. The name of the action's database is optional."""
    return plain_name(name) in (found := plain_name(qualified_name), found.partition(".")[2])


def owner_of(qualified_name: str) -> str:
    return qualified_name.partition("@")[2].partition("+")[0]


def handlers_of(qualified_name: str) -> list[str]:
    return qualified_name.split("+")[1:]


def with_owner(qualified_name: str, owner: str) -> str:
    return qualified(plain_name(qualified_name), owner, handlers_of(qualified_name))


def identity_digest(identity: str) -> str:
    """Returns the hexadecimal part of a database's identity, which is unique on its own and safe to embed in SQL."""
    return identity.rpartition(":")[2]


def check_service(name: str | None) -> str:
    """Returns the name of a service, or an empty string for None. Raises BadRequest if the name is invalid."""
    if name is not None and not (isinstance(name, str) and re.fullmatch(rf"[\w.-]{{1,{SERVICE_LENGTH_MAX}}}", name)):
        raise BadRequest(f'the service name must be 1 to {SERVICE_LENGTH_MAX} letters, digits, "_", "-" or ".", got {name!r:.80}')
    return name or ""


def scoped_key(service: str, idempotency_key: str) -> str:
    """Returns the form in which the log stores an idempotency key. A key cannot contain the separator."""
    return f"{service}\n{idempotency_key}" if service and idempotency_key else idempotency_key


def as_owner(text: str) -> str:
    """Replaces the characters that an owner cannot contain, or that would need quotes in a shell."""
    return re.sub(r"[^\w./:,-]", "_", text)


def is_collision(ours: Mapping[str, str], theirs: Mapping[str, str]) -> bool:
    """Returns True if two processes that claim the same thing belong to different services.

    Two releases of one service can differ in some respects. Two services differ in every respect that both descriptions have. A respect
    can have several values, one on each line, and then differs only if none of them is shared.
    """
    shared = ours.keys() & theirs.keys()
    return bool(shared) and all(set(ours[respect].split("\n")).isdisjoint(theirs[respect].split("\n")) for respect in shared)
