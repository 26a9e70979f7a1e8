"""The permissions that a request requires. Every RPC method declares them, and cluster/security/access enforces them."""

from collections.abc import Callable, Collection, Iterable, Iterator
from enum import StrEnum
from typing import NamedTuple


class Verb(StrEnum):
    """The kind of action that a role allows."""

    READ = "read"
    """Allows reading and watching keys."""
    WRITE = "write"
    """Allows writing and deleting keys."""
    OPERATE = "operate"
    """Allows operational tasks, such as leadership transfers, snapshots and the compaction of any group."""
    ADMINISTER = "administer"
    """Allows managing users and roles, and includes all other verbs."""
    COMPACT = "compact"
    """Allows compacting the history of one group."""


class Permission(NamedTuple):
    """A permission that a request requires.

    Read and write permissions apply to the keys in the range `[start, end)` of one group.

    Example:
        ```python
        Permission(Verb.READ, "default", b"config/", b"config0")
        Permission.of_key(Verb.WRITE, "default", b"config/mode")
        ```
    """

    verb: Verb | None
    """The required verb, or `None` if any authenticated user is allowed."""
    group: str = ""
    """The name of the group that contains the keys."""
    start: bytes | None = b""
    """The first key of the range, or `None` if permission on any one key of the group is sufficient."""
    end: bytes = b""
    """The exclusive end of the range. If it is empty, the range has no upper bound."""
    owner: bytes = b""
    """The opaque tag of the user who owns the lease or session that the request uses. The owner does not need the permission."""
    action: str = ""
    """A description of the action for the audit log, or an empty string if the action is not audited. The description must never contain a
    stored value or a secret.
    """

    @staticmethod
    def of_key(verb: Verb, group: str, key: bytes, *, owner: bytes = b"") -> Permission:
        """Returns a permission on a single key.

        Args:
            verb: `Verb.READ` or `Verb.WRITE`.
            group: The name of the group that contains the key.
            key: The key.
            owner: The tag of a user who does not need the permission.
        """
        return Permission(verb, group, key, key + b"\0", owner)

    def __str__(self) -> str:
        return self.describe()

    def describe(self, *, stored: bool = False) -> str:
        """Returns a description of the permission. If `stored` is true, the text will be stored in replicated state, so its wording must
        never change.

        :meta private:
        """
        if self.owner and self.verb is Verb.ADMINISTER:
            return "use another user's lease or session"
        if self.verb is Verb.COMPACT:
            return f"compact group {self.group:.64}"
        if self.verb not in (Verb.READ, Verb.WRITE):
            return self.verb or "connect"
        keys = "any key" if self.start is None else describe_range(self.start, self.end, stored=stored)
        return f"{self.verb} {keys} in group {self.group:.64}"


class LeaseKeyPermission(Permission):
    """A permission on the keys attached to a lease. The client's request names only the lease, so an error must not reveal the names of
    these keys.
    """

    keys: Collection[bytes] = ()
    """If there are any, they replace the range. They are examined only for a caller who does not own the lease."""

    def of_each_key(self) -> Iterator[LeaseKeyPermission]:
        return (LeaseKeyPermission(self.verb, self.group, key, key + b"\0", self.owner) for key in self.keys)


RequiredPermissions = tuple[Permission, ...] | Callable[..., Iterable[Permission]]
"""The permissions that a method requires, given either as a fixed tuple or as a function of the method's parameters."""

ANYBODY: tuple[Permission, ...] = ()
"""The `Method.needs` value for a method that can be called without authentication."""
ANY_USER = (Permission(None),)
"""The `Method.needs` value for a method that any authenticated user can call."""
OPERATOR = (Permission(Verb.OPERATE),)
"""The `Method.needs` value for a method that requires the `operate` permission."""
ADMINISTRATOR = (Permission(Verb.ADMINISTER),)
"""The `Method.needs` value for a method that requires the `administer` permission."""


def audited(action: str, verb: Verb = Verb.OPERATE) -> tuple[Permission, ...]:
    """Returns the `needs` value for a method whose calls are recorded in the audit log.

    Use it for methods that change the cluster or export all of its data.

    Args:
        action: The description to record. It must not contain values or secrets.
        verb: The required verb.
    """
    return (Permission(verb, action=action),)


def describe_range(start: bytes, end: bytes, *, stored: bool = False) -> str:
    """Returns a human-readable description of a key range.

    If `stored` is true, the text will be stored in replicated state, so its wording must never change (see stored_messages.py).
    """
    first, last = (repr(bound[:200].decode("utf-8", "backslashreplace")) for bound in (start, end))
    if not end:
        return f"the keys from {first} {'on' if stored else 'onward'}" if start else "all keys"
    if end == start + b"\0":
        return first
    if start and start[:-1] == end[:-1] and start[-1] + 1 == end[-1]:
        return f"the keys with prefix {first}"
    return f"the keys from {first} {'to before' if stored else 'up to but excluding'} {last}"
