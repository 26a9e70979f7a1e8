"""Decides whether a Redis server may take new contenders. It uses INFO, because managed services forbid CONFIG.

A server that may evict any key cannot keep a lock. A server that has just started may have forgotten holders that still believe in their
locks, so it takes no contenders until those have given up. Source: "Distributed Locks with Redis", on delayed restarts.
"""

RESTART_WAIT_MS_MAX = 10_000
"""The longest wait after a restart, which is the default `ttl`. A longer `ttl` must not turn each restart into an outage of that length."""
START_WAIT_MS = 500
"""The wait for a server that may be new. It is short, but long enough for a holder to notice that its connection was closed."""
FRESH_MS = 10_000
"""How long a reply to INFO is trusted on one connection. The eviction policy can change while the server runs."""


class Admission:
    """What one process knows about one Redis server. A server that withholds a field of INFO is not refused for that."""

    def __init__(self) -> None:
        self.expires_ms = 0
        """The time from which `update` must be called again before a contender joins."""
        self._unsafe_policy = ""
        self._run_id: str | None = None
        self._started_ms: int | None = None
        """The latest time at which the server can have started, on this process's clock."""
        self._wait_ms = START_WAIT_MS

    def update(self, info: str, now_ms: int) -> None:
        """Takes note of a reply to INFO that has just arrived."""
        fields = dict(line.split(":", 1) for line in info.splitlines() if ":" in line)
        policy = fields.get("maxmemory_policy", "noeviction")
        # The volatile policies evict only keys with an expiry time, which the keys of locks do not have.
        is_safe = policy == "noeviction" or policy.startswith("volatile-") or fields.get("maxmemory") == "0"
        self._unsafe_policy = "" if is_safe else policy
        self.expires_ms = now_ms + FRESH_MS if is_safe else 0
        if "uptime_in_seconds" not in fields or self._run_id == fields.get("run_id", ""):
            return
        # The uptime is a difference of whole seconds, so the server may have started at the very end of its first second.
        age_ms = (int(fields["uptime_in_seconds"]) - 1) * 1000 + int(fields.get("server_time_usec", 0)) // 1000 % 1000
        has_snapshot = fields.get("loading") == "1" or fields.get("rdb_last_load_keys_loaded", "0") != "0"
        has_lost_writes = (self._run_id is not None or has_snapshot) and fields.get("aof_enabled") != "1"
        self._run_id = fields.get("run_id", "")
        self._started_ms = now_ms - max(0, age_ms)
        self._wait_ms = RESTART_WAIT_MS_MAX if has_lost_writes else START_WAIT_MS

    def objection(self, ttl_ms: int, now_ms: int) -> list[str | int] | None:
        """Returns the fields of an `EntryStatus` that turns a contender with this TTL away, or None if the contender may join."""
        if self._unsafe_policy:
            return ["evicts", 0, 0, self._unsafe_policy]
        left_ms = 0 if self._started_ms is None else self._started_ms + min(self._wait_ms, max(ttl_ms, START_WAIT_MS)) - now_ms
        return ["starting", 0, left_ms] if left_ms > 0 else None
