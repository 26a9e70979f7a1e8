"""Who may do what, by the section "Users" of docs/operations/access-control.md. It imports nothing of Quorate.

Rights are sets. All keys and bounds of a campaign are among BOUNDS, so a range is the set of the BOUNDS that lie in it: each stands for all
keys up to the next."""

from typing import NamedTuple

KEYS = (b"a", b"a/", b"a/1", b"a0", b"b/", b"b/1", b"b0")
"""Two prefixes, each with a key inside, and the keys next to them."""
BOUNDS = (b"", *(bound for key in KEYS for bound in (key, key + b"\0")))
OPERATE, ADMINISTER = frozenset({"operate"}), frozenset({"administer"})
NOTHING = frozenset()


def of_range(verb: str, group: str, start: bytes = b"", end: bytes = b"") -> frozenset:
    return frozenset((verb, group, key) for key in BOUNDS if start <= key and (not end or key < end))


def of_key(verb: str, group: str, key: bytes) -> frozenset:
    return frozenset({(verb, group, key)})


def having_leases(group: str) -> frozenset:
    return frozenset({("have leases", group)})


def being(user: str) -> frozenset:
    """The right to act as the owner of the user's leases and sessions."""
    return frozenset({("be", user)})


class Accounts(NamedTuple):
    """Users and roles after some changes. Never changed in place."""

    grants: dict[str, list[tuple[str, str, bytes, bytes]]]
    """The grants of each role: verb, group, start, end."""
    roles: dict[str, list[str]]
    """The roles of each user."""
    secrets: dict[str, list[str]]
    """Each user's tokens, oldest first, or its password."""

    def allow(self, user: str, secret: str, needs: frozenset) -> bool:
        """Without a secret the user has logged in with its certificate."""
        if user not in self.roles or (secret and secret not in self.secrets[user]):
            return False
        rights = being(user)
        for verb, group, start, end in (grant for role in self.roles[user] for grant in self.grants[role]):
            rights |= of_range(verb, group, start, end) if group else {verb}
            if verb == "write":
                rights |= having_leases(group)
        return rights >= ADMINISTER or rights >= needs

    def after(self, change: str, name: str, argument=None) -> Accounts:
        grants, roles, secrets = map(dict, self)
        match change:
            case "role allow":
                grants[name] = sorted({*grants.get(name, ()), *argument})
            case "role revoke":
                grants[name] = sorted({*grants[name]} - {*argument})
            case "user add":
                roles[name], secrets[name] = argument, []
            case "user roles":
                roles[name] = argument
            case "user remove":
                del roles[name], secrets[name]
            case "user token":
                secrets[name] = [*secrets[name], argument][-2:]
            case "user token --retire":
                secrets[name] = secrets[name][-1:]
            case "user password":
                secrets[name] = [argument]
        return Accounts(grants, roles, secrets)
