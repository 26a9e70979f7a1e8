"""The audit log, and the in-memory list of requests that a node has denied.

The audit log is written to standard error as JSON lines, regardless of the `[logging]` settings.
"""

import json
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from quorate.cluster.wire.permissions import LeaseKeyPermission, Permission, Verb

LISTED_MAX = 1_000
"""The maximum number of entries in the list of denied requests. The least recently seen entry is evicted first."""
REFUSALS_PER_S_MAX = 100
"""The maximum number of denied requests that are logged per user per second. The limit prevents a client from filling the disk by sending
forbidden requests. The next log line for that user reports how many lines were omitted.
"""
TEXT_LENGTH_MAX = 1_000


class Request(NamedTuple):
    """A request as it appears in the audit log: its user, its client address and its method."""

    user: str
    address: str
    method: str


class Refusals(NamedTuple):
    """A summary of similar denied requests: how many there were, and the client address and reason of the latest one."""

    user: str
    address: str
    method: str
    reason: str
    times: int
    last_unix_ms: int


class _RefusalEntry(NamedTuple):
    refusals: Refusals
    redacted_reason: str
    group: str


def redact_key_names(reason: str, need: Permission) -> str:
    """Returns the reason for a denial with the key names removed."""
    if isinstance(need, LeaseKeyPermission):
        keys = "the keys of this lease"
    elif need.verb in (Verb.READ, Verb.WRITE) and (need.start or need.end):
        keys = "certain keys"
    else:
        return reason
    return reason.replace(str(need), f"{need.verb} {keys} in group {need.group:.64}")


def _to_standard_error(line: str) -> None:
    with suppress(OSError):
        sys.stderr.write(line + "\n")


class Audit:
    """The audit log and the list of denied requests of one node."""

    def __init__(self, node: str, unix_ms: Callable[[], int], write: Callable[[str], None] = _to_standard_error) -> None:
        self._node = node
        self._unix_ms = unix_ms
        self._write = write
        self.refusal_count = 0
        self._refusals: dict[object, _RefusalEntry] = {}
        self._second = 0
        self._in_second: Counter[str] = Counter()
        self._left_out: Counter[str] = Counter()

    def allowed(self, request: Request, what: str) -> None:
        self._line(request, "allowed", what)

    def refused(self, request: Request, reason: str, *, need: Permission | None = None, is_enforced: bool = True) -> None:
        """Records a denied request. Denials with the same user, method, verb and group share one entry in the list."""
        now_ms, user = self._unix_ms(), request.user
        self.refusal_count += 1
        before = self._refusals.pop(key := (user, request.method, need and need[:2]), None)
        refusals = Refusals(*request, reason[:TEXT_LENGTH_MAX], before.refusals.times + 1 if before else 1, now_ms)
        redacted, group = (reason, "") if need is None else (redact_key_names(reason, need), need.group)
        self._refusals[key] = _RefusalEntry(refusals, redacted[:TEXT_LENGTH_MAX], group)
        if len(self._refusals) > LISTED_MAX:
            del self._refusals[next(iter(self._refusals))]
        if now_ms // 1000 != self._second:
            self._second, self._in_second = now_ms // 1000, Counter()
        self._in_second[user] += 1
        if self._in_second[user] > REFUSALS_PER_S_MAX:
            self._left_out[user] += 1
        else:
            self._line(request, "refused" if is_enforced else "would be refused", reason)

    def listed(self, may_read_all: Callable[[str], bool]) -> list[Refusals]:
        """Returns the list of denied requests, oldest first. Key names are included only for groups in which the caller can
        read every key.
        """
        return [each if may_read_all(group) else each._replace(reason=redacted) for each, redacted, group in self._refusals.values()]

    def _line(self, request: Request, outcome: str, what: str) -> None:
        when = datetime.fromtimestamp(self._unix_ms() / 1000, UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        line = {"event": "audit", "outcome": outcome, **request._asdict(), "what": what[:TEXT_LENGTH_MAX]}
        if left_out := self._left_out.pop(request.user, 0):
            line["refusals_left_out"] = left_out
        self._write(json.dumps(line | {"node": self._node, "level": "info", "timestamp": when}))
