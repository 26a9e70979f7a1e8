"""Finds and replaces the lease IDs in an operation, for access control.

The permission to use a lease depends on its owner and its keys, which a follower may not know yet. A lease that does not exist has no owner
to check, but another user could be granted its ID before the operation is applied, because etcd clients can choose any ID.
"""

import secrets
from collections.abc import Callable, Iterator
from typing import Any

from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.commands import Operation
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MAX, CHOSEN_LEASE_ID_MIN


def random_lease_id() -> int:
    """Returns a lease ID that nobody can guess."""
    return CHOSEN_LEASE_ID_MIN + secrets.randbelow(CHOSEN_LEASE_ID_MAX - CHOSEN_LEASE_ID_MIN)


def leases_in(operation: object) -> Iterator[int]:
    """Yields the IDs of the leases that an operation uses, in any branch."""
    match operation:
        case [codes.PUT, _, _, int(id), _] | [codes.LEASE_REVOKE | codes.LEASE, int(id), *_] if id:
            yield id
        case [codes.TXN | codes.EXTENDED_TXN, _, [*then], [*otherwise]]:
            for step in (*then, *otherwise):
                yield from leases_in(step)


def with_leases(operation: Any, replace: Callable[[int], int]) -> Operation:
    """Returns the operation with each ID that `leases_in` yields replaced by the result of `replace`."""
    match operation:
        case [codes.PUT, key, value, int(id), flags] if id:
            return codes.PUT, key, value, replace(id), flags
        case [codes.LEASE_REVOKE | codes.LEASE as code, int(id), *rest] if id:
            return code, replace(id), *rest
        case [codes.TXN | codes.EXTENDED_TXN as code, comparisons, [*then], [*otherwise]]:
            return code, comparisons, *([with_leases(step, replace) for step in steps] for steps in (then, otherwise))
    return tuple(operation)
