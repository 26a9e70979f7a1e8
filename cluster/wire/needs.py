"""What a request needs of its user's rights. Every method says so; cluster/security/access decides."""

from collections.abc import Callable, Iterable
from enum import StrEnum
from typing import NamedTuple


class Verb(StrEnum):
    """What a role allows. `administer` includes the others."""

    READ = "read"
    WRITE = "write"
    OPERATE = "operate"
    ADMINISTER = "administer"


class Permission(NamedTuple):
    """One right. To read or write, it is for the keys [start, end) of a group, where an empty `end` is no bound."""

    verb: Verb | None
    """None: to be a user is enough."""
    group: str = ""
    start: bytes | None = b""
    """None: the right to any key of the group is enough."""
    end: bytes = b""
    owner: bytes = b""
    """The user with this tag does without the right: the lease or session is its own."""
    action: str = ""
    """What is done, where that belongs into the audit log. Never a value or a secret."""

    @staticmethod
    def of_key(verb: Verb, group: str, key: bytes, *, owner: bytes = b"") -> "Permission":
        return Permission(verb, group, key, key + b"\0", owner)

    def __str__(self) -> str:
        if self.owner and self.verb is Verb.ADMINISTER:
            return "use a lease or session of another user"
        if self.verb not in (Verb.READ, Verb.WRITE):
            return self.verb or "connect"
        return f"{self.verb} {'any key' if self.start is None else describe_range(self.start, self.end)} in group {self.group:.64}"


class NeedOfLease(Permission):
    """A right to keys that are attached to a lease. The request has not named them, so a refusal must not name them either."""

    __slots__ = ()


Needs = tuple[Permission, ...] | Callable[..., Iterable[Permission]]
"""Of a method: always the same, or a function of its parameters."""

ANYBODY: tuple[Permission, ...] = ()
ANY_USER = (Permission(None),)
OPERATOR = (Permission(Verb.OPERATE),)
ADMINISTRATOR = (Permission(Verb.ADMINISTER),)


def audited(action: str, verb: Verb = Verb.OPERATE) -> tuple[Permission, ...]:
    """Of a request that changes the cluster, or takes all its data."""
    return (Permission(verb, action=action),)


def describe_range(start: bytes, end: bytes) -> str:
    """For people."""
    first, last = (repr(bound[:200].decode("utf-8", "backslashreplace")) for bound in (start, end))
    if not end:
        return f"the keys from {first} on" if start else "all keys"
    if end == start + b"\0":
        return first
    if start and start[:-1] == end[:-1] and start[-1] + 1 == end[-1]:
        return f"the keys with prefix {first}"
    return f"the keys from {first} to before {last}"
