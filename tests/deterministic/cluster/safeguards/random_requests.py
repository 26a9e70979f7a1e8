"""Random requests of users, each with the rights that docs/operations/access-control.md demands for it."""

import re
from random import Random
from typing import NamedTuple

from msgpack import packb

from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.replicated_log import ACCESS_GROUP, DEFAULT_GROUP, Consistency
from quorate.protocols.shared import sessions
from tests.deterministic.cluster.node.steps import GROUP as OPAQUE_GROUP
from tests.deterministic.cluster.safeguards.rights_model import (
    ADMINISTER,
    BOUNDS,
    KEYS,
    NOTHING,
    OPERATE,
    being,
    having_leases,
    of_key,
    of_range,
)

KEY_GROUPS = (DEFAULT_GROUP, DEFAULT_GROUP, DEFAULT_GROUP, "g1")
TTL_MS = 600_000
"""Longer than a campaign."""
VALUE = re.compile(rb"<(\d+) (\w+) (\w+) ([\w/]+)>")
"""Each value names the number of its request, its user, its group and its key."""


class Request(NamedTuple):
    kind: str
    call: tuple
    """The method and its parameters."""
    needs: frozenset
    """Without these permissions, the request must not be served."""
    may_need: frozenset = NOTHING
    """With these additional permissions, the request must not be refused."""


class Lease(NamedTuple):
    group: str
    id: int
    owner: str
    key: bytes
    """The only key that is ever attached to the lease."""


class RandomRequests:
    """Generates the requests of all users, who know each other's leases and sessions."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.number = 0
        """The number of the latest request."""
        self._leases: list[Lease] = []
        self._sessions: dict[tuple[str, str], int] = {}

    def make(self, user: str) -> Request:
        self.number += 1
        weights = {self._alone: 8, self._transaction: 4, self._swap: 1, self._watch: 2, self._lease: 5, self._session: 1, self._other: 3}
        [make] = self._rng.choices(list(weights), weights.values())
        return make(user, self._rng.choice(KEY_GROUPS))

    def on_served(self, user: str, request: Request, reply: bytes) -> None:
        if request.kind == "grant":
            self._leases.append(Lease(request.call[1], decoding.decode_lease_grant(reply[1:]).id, user, self._rng.choice(KEYS)))
        elif request.kind == "open":
            self._sessions[user, request.call[1]] = sessions.opened(reply)[0]

    def _alone(self, user, group):
        kind, operation, needs = self._step(user, group)
        if kind in ("get", "range"):
            return Request(kind, ("query", group, int(self._rng.choice(list(Consistency))), commands.encode(operation)), needs)
        return Request(kind, self._proposal(user, group, operation), needs)

    def _step(self, user, group):
        key, bounds, previous = self._rng.choice(KEYS), random_range(self._rng), self._rng.random() < 0.3
        match kind := self._rng.choice(("get", "range", "put", "put", "put", "delete", "delete_range")):
            case "get":
                return kind, commands.get(key), of_key("read", group, key)
            case "range":
                return kind, commands.range(*bounds, limit=self._rng.randrange(3)), of_range("read", group, *bounds)
            case "put":
                operation, bounds = commands.put(key, self._value(user, group, key), previous=previous), (key, key + b"\0")
            case "delete":
                operation, bounds = commands.delete(key, previous=previous), (key, key + b"\0")
            case _:
                operation = commands.delete_range(*bounds, previous=previous)
        if previous:
            return f"{kind} with previous", operation, of_range("write", group, *bounds) | of_range("read", group, *bounds)
        return kind, operation, of_range("write", group, *bounds)

    def _transaction(self, user, group):
        key = self._rng.choice(KEYS)
        branches = [[self._step(user, group) for _ in range(self._rng.choice((0, 1, 1, 2)))] for _ in ("then", "otherwise")]
        operation = commands.transaction([commands.absent(key)], *([step for _, step, _ in branch] for branch in branches))
        needs = of_key("read", group, key).union(*(needs for branch in branches for _, _, needs in branch))
        return Request("txn", self._proposal(user, group, operation), needs)

    def _swap(self, user, group):
        key = self._rng.choice(KEYS)
        operation = commands.compare_and_swap(key, None, self._value(user, group, key))
        return Request("swap", self._proposal(user, group, operation), of_key("read", group, key) | of_key("write", group, key))

    def _watch(self, user, group):
        bounds = random_range(self._rng)
        return Request(
            "watch", ("watch", group, self.number, commands.encode(commands.watch(*bounds)), True), of_range("read", group, *bounds)
        )

    def _lease(self, user, group):
        kind = self._rng.choice(("grant", "keep_alive", "tie", "tie", "revoke"))
        if kind == "grant" or not self._leases:
            return Request("grant", self._proposal(user, group, commands.lease_grant(TTL_MS)), having_leases(group))
        group, id, owner, key = self._rng.choice(self._leases[-4:])
        writing = of_key("write", group, key)
        if kind == "keep_alive":
            return Request(kind, (kind, group, id), being(owner))
        if kind == "tie":
            operation = commands.put(key, self._value(user, group, key), lease=id)
            return Request(kind, self._proposal(user, group, operation), being(owner) | writing)
        call = self._proposal(user, group, commands.lease_revoke(id))
        if user == owner:
            return Request(kind, call, NOTHING, may_need=having_leases(group))
        # Another user needs permission on the lease's key, or on all keys while the lease is empty.
        return Request(kind, call, having_leases(group) | writing, may_need=of_range("write", group))

    def _session(self, user, group):
        if (user, group) not in self._sessions:
            return Request("open", ("propose", group, sessions.open_session(self._rng.randbytes(sessions.NONCE_BYTES), TTL_MS)), NOTHING)
        (owner, group), id = self._rng.choice(list(self._sessions.items()))
        return Request("touch", ("propose", group, sessions.touch(id)), being(owner))

    def _other(self, user, group):
        reading = of_range("read", OPAQUE_GROUP)
        choices = [
            Request("opaque query", ("query", OPAQUE_GROUP, 0, b""), reading),
            Request("opaque command", ("propose", OPAQUE_GROUP, sessions.plain(b"word")), reading | of_range("write", OPAQUE_GROUP)),
            Request("user list", ("query", ACCESS_GROUP, 0, b""), ADMINISTER),
            Request("role allow", ("propose", ACCESS_GROUP, sessions.plain(packb(("role allow", "unused", [])))), ADMINISTER),
            Request("snapshot", ("snapshot", self._rng.choice((group, ACCESS_GROUP))), OPERATE),
            Request("report", (self._rng.choice(("security", "access_refused")),), OPERATE),
        ]
        return self._rng.choice(choices)

    def _proposal(self, user, group, operation):
        command, session = commands.encode(operation), self._sessions.get((user, group))
        if session and self._rng.random() < 0.7:
            return "propose", group, sessions.in_session(session, self.number, 0, command)
        return "propose", group, sessions.plain(command)

    def _value(self, user, group, key):
        return f"<{self.number} {user} {group} {key.decode()}>"


def random_range(rng: Random) -> tuple[bytes, bytes]:
    """Returns a random range. A third of the ranges are unbounded."""
    start, end = sorted(rng.sample(BOUNDS, 2))
    return start, rng.choice((end, end, b""))


def was_served(request: Request, reply: object) -> bool:
    """False for a result that says that nothing was done, as for a lease or session that has ended."""
    if request.call[0] != "propose" or request.call[1] not in KEY_GROUPS or request.kind == "open":
        return True
    return reply[0] == sessions.Status.DONE and (request.kind == "touch" or decoding.error_of(reply[1:]) is None)
