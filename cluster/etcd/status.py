"""gRPC status codes, and the errors that etcd clients recognize.

Clients compare the text of an error, so the texts here are exactly etcd's. An error that etcd does not have keeps Quorate's own message and
gets the nearest code.
"""

from enum import IntEnum

from quorate import errors
from quorate.cluster.kv_api import results


class Code(IntEnum):
    """A gRPC status code."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


class RpcError(Exception):
    """The status with which a call fails."""

    def __init__(self, code: Code, message: str) -> None:
        super().__init__(code, message)
        self.code = code
        self.message = message

    def __str__(self) -> str:
        return self.message


EMPTY_KEY = Code.INVALID_ARGUMENT, "etcdserver: key is not provided"
KEY_NOT_FOUND = Code.INVALID_ARGUMENT, "etcdserver: key not found"
VALUE_PROVIDED = Code.INVALID_ARGUMENT, "etcdserver: value is provided"
LEASE_PROVIDED = Code.INVALID_ARGUMENT, "etcdserver: lease is provided"
DUPLICATE_KEY = Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request"
TOO_MANY_OPERATIONS = Code.INVALID_ARGUMENT, "etcdserver: too many operations in txn request"
INVALID_SORT = Code.INVALID_ARGUMENT, "etcdserver: invalid sort option"
REQUEST_TOO_LARGE = Code.INVALID_ARGUMENT, "etcdserver: request is too large"
COMPACTED = Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
FUTURE_REVISION = Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision"
TTL_TOO_LARGE = Code.OUT_OF_RANGE, "etcdserver: too large lease TTL"
LEASE_NOT_FOUND = Code.NOT_FOUND, "etcdserver: requested lease not found"
LEASE_EXISTS = Code.FAILED_PRECONDITION, "etcdserver: lease already exists"
NO_LEADER = Code.UNAVAILABLE, "etcdserver: no leader"
"""Tells a client that the request had no effect. It must never be used for a write whose outcome is unknown."""
TIMED_OUT = Code.UNAVAILABLE, "etcdserver: request timed out"
NOT_LEADER = Code.FAILED_PRECONDITION, "etcdserver: not leader"
BAD_TRANSFEREE = Code.FAILED_PRECONDITION, "etcdserver: bad leader transferee"
TOO_MANY_REQUESTS = Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests"
NO_SPACE = Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded"
AUTH_NOT_ENABLED = Code.FAILED_PRECONDITION, "etcdserver: authentication is not enabled"
USER_EMPTY = Code.INVALID_ARGUMENT, "etcdserver: user name is empty"
AUTH_FAILED = Code.INVALID_ARGUMENT, "etcdserver: authentication failed, invalid user ID or password"
INVALID_TOKEN = Code.UNAUTHENTICATED, "etcdserver: invalid auth token"
PERMISSION_DENIED = Code.PERMISSION_DENIED, "etcdserver: permission denied"

_RECOGNIZED: dict[type[errors.QuorateError], tuple[Code, str]] = {
    errors.Compacted: COMPACTED,
    errors.Forbidden: PERMISSION_DENIED,
    errors.LeaseNotFound: LEASE_NOT_FOUND,
    errors.NotLeader: NO_LEADER,
    errors.Overloaded: TOO_MANY_REQUESTS,
    errors.Superseded: NO_LEADER,
    errors.Unavailable: NO_LEADER,
    results.FutureRevision: FUTURE_REVISION,
    results.KeyNotFound: KEY_NOT_FOUND,
    results.LeaseExists: LEASE_EXISTS,
}


def from_error(error: errors.QuorateError) -> RpcError:
    """Returns the status that an etcd client expects for one of Quorate's errors."""
    if not error.definite:
        return RpcError(*TIMED_OUT)
    if isinstance(error, errors.Overloaded) and (error.is_over_quota or "low_on_disk" in error.details):
        return RpcError(*NO_SPACE)
    for kind, status in _RECOGNIZED.items():
        if isinstance(error, kind):
            return RpcError(*status)
    # A limit that etcd does not have keeps its own message, which names the limit.
    if isinstance(error, results.LimitReached):
        return RpcError(Code.FAILED_PRECONDITION, error.message)
    return RpcError(Code.ABORTED if isinstance(error, errors.Refused) else Code.INVALID_ARGUMENT, error.message)


_ALTERNATIVES = {
    "hash": "use HashKV, or `quorate replicas check`",
    "member": "use `quorate member`",
    "auth": "set access.mode in the configuration of the nodes",
}
"""What to use instead of an unsupported method, keyed by a word in the method's path. The first match applies."""


def unimplemented(path: str) -> RpcError:
    """Returns the error for a gRPC or JSON path that is not served."""
    advice = next((f"; {advice}" for word, advice in _ALTERNATIVES.items() if word in path.lower()), "")
    return RpcError(Code.UNIMPLEMENTED, f"Quorate does not implement {path:.200}{advice}")
