"""What can go wrong with a primitive, beside the errors of where it lives."""

from quorate.errors import QuorateError, Refused


class Busy(Refused, TimeoutError):
    """It was not free in time. Nothing was done, and nothing stays queued."""


class RateLimited(Refused):
    """The limit is used up. Nothing was done; `retry_after` says when there is room again."""


class BreakerOpen(Refused):
    """The breaker is open, because calls like this one have failed. This one was not made; `retry_after` says when one is tried."""


class BulkheadFull(Refused):
    """As many calls as are allowed are under way, and as many wait. This one was not made."""


class Throttled(Refused):
    """The other side accepts less than it is asked for, so a part of the calls is not made. This one was not."""


OWN_REFUSALS = RateLimited, BreakerOpen, BulkheadFull, Throttled
"""They say nothing about whoever would have been called."""


class LockLost(QuorateError):
    """The lock may have gone to somebody else. The block was cancelled where it stood; its token is refused from now on."""

    definite = False


class LeadershipLost(LockLost):
    """Somebody else may lead by now. The function was cancelled where it stood; its token is refused from now on."""


class JobLost(LockLost):
    """The job may have gone to another worker. The block was cancelled where it stood, or its end came too late."""


class BarrierBroken(QuorateError):
    """A party has died or given up. The others do not wait for it; they may all begin again."""

    definite = False
