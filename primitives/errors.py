"""The errors that the primitives raise. General errors, such as `Unavailable`, are defined in quorate/errors.py."""

from quorate.errors import QuorateError, Refused


class Busy(Refused, TimeoutError, is_own=True):
    """The resource did not become available before the timeout. Nothing was done, and nothing remains queued."""


class RateLimited(Refused, is_own=True):
    """The rate limit was exceeded. Nothing was done; `retry_after` is the time in seconds until the request can be retried."""


class BreakerOpen(Refused, is_own=True):
    """The circuit breaker is open after recent failures. The call was not made; `retry_after` is the time in seconds until a trial call."""


class BulkheadFull(Refused, is_own=True):
    """The concurrency limit was reached, and the call could not be queued. The call was not made."""


class Throttled(Refused, is_own=True):
    """The call was rejected locally by adaptive throttling, because the server is rejecting too many calls. The call was not made."""


LOCAL_REJECTIONS = RateLimited, BreakerOpen, BulkheadFull, Throttled
"""The errors that this process raises when it rejects a call locally. They say nothing about the health of the callee."""


class LockLost(QuorateError):
    """The lock may have been acquired by another holder. The block was cancelled, and its fencing token is no longer valid."""

    definite = False
    """Always False, because part of the code that ran under the lock may have taken effect."""


class LeadershipLost(LockLost):
    """Another process may have become the leader. The leader function was cancelled, and its fencing token is no longer valid."""


class JobLost(LockLost):
    """The job may have been taken by another worker. The block was cancelled, or it finished after the lease had expired."""


class BarrierBroken(QuorateError):
    """A party of the barrier has died or given up. The other parties stop waiting, and can enter the barrier again."""

    definite = False
    """Always False, because some parties may already have run their `async with` blocks."""
