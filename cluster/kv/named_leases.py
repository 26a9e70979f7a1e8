"""Finds the lease IDs in a command, for access control.

The permission to use a lease depends on its owner and its keys, which a follower may not know yet. A lease that does not exist has no owner
to check, but another user could be granted its ID before the operation is applied, because etcd clients can choose any ID.
"""

import secrets

from quorate.cluster.kv.decoder import decode_request
from quorate.cluster.kv.locks import Branch
from quorate.cluster.kv.operations import EndLease, Prepare, Put, parts_of
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MAX, CHOSEN_LEASE_ID_MIN


def random_lease_id() -> int:
    """Returns a lease ID that nobody can guess."""
    return CHOSEN_LEASE_ID_MIN + secrets.randbelow(CHOSEN_LEASE_ID_MAX - CHOSEN_LEASE_ID_MIN)


UNUSED_LEASE_ID = random_lease_id()
"""The ID that replaces a lease that does not exist. No response may contain it, or a user could have it granted."""


def leases_in(command: bytes) -> list[int]:
    """Returns the IDs of the leases that a command uses, in any branch."""
    request = decode_request(command)
    if isinstance(request, Prepare) and isinstance(request.branch, Branch):
        return [lease for _, _, lease in request.branch.writes if lease]
    return [part.lease for part in parts_of(request) if isinstance(part, (Put, EndLease)) and part.lease]
