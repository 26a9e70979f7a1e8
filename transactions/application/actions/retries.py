"""The retry policy of a saga step."""

from sys import maxsize
from typing import TypedDict

from quorate.backoff import Backoff
from quorate.errors import BadRequest

ExceptionTypes = type[Exception] | tuple[type[Exception], ...]

DURABLE_BACKOFF_S_MAX = 60.0
"""The default of `backoff_max` in a durable saga, which has no default limit on attempts."""


class RetryOptions(TypedDict, total=False):
    """The retry policy of a saga step. See `Coordinator.action`."""

    attempts: int
    backoff: float
    backoff_max: float
    retry_on: ExceptionTypes
    timeout: float | None


class StepOptions(RetryOptions, total=False):
    """The keyword arguments of `Coordinator.action`, which documents them."""

    calls_services: bool


class RetryPolicy:
    """Decides whether and when a step whose outcome is unknown is called again. The constructor raises BadRequest for an invalid option."""

    def __init__(
        self,
        *,
        attempts: int = 5,
        backoff: float = 0.2,
        backoff_max: float = 2.0,
        retry_on: ExceptionTypes = Exception,
        timeout: float | None = None,
    ) -> None:
        if type(attempts) is not int or attempts < 1:
            raise BadRequest(f"attempts must be an integer of at least 1, got {attempts!r:.40}")
        for argument, seconds in ("backoff", backoff), ("backoff_max", backoff_max):
            if not isinstance(seconds, int | float) or not 0 <= seconds < float("inf"):
                raise BadRequest(f"{argument} must be a number of seconds that is not negative, got {seconds!r:.40}")
        kinds = retry_on if isinstance(retry_on, tuple) else (retry_on,)
        if not all(isinstance(kind, type) and issubclass(kind, Exception) for kind in kinds):
            raise BadRequest(f"retry_on must be an exception class or a tuple of such classes, got {retry_on!r:.80}")
        if timeout is not None and not (type(timeout) in (int, float) and 0 < timeout < float("inf")):
            raise BadRequest(f"timeout must be a positive number of seconds or None, got {timeout!r:.40}")
        self.attempts, self.timeout_s = attempts, timeout
        self._backoff_s = Backoff(float(backoff), float(max(backoff, backoff_max)))
        self._retry_on = kinds if timeout is None else (*kinds, TimeoutError)

    def allows_retry(self, error: BaseException, attempt_count: int) -> bool:
        return attempt_count < self.attempts and (isinstance(error, self._retry_on) or Exception in self._retry_on)

    def delay_s(self, attempt_count: int) -> float:
        return self._backoff_s.delay(attempt_count - 1)


def durable_policy(options: RetryOptions) -> RetryPolicy:
    """Returns the policy that the options give in a durable saga."""
    return RetryPolicy(**RetryOptions(attempts=maxsize, backoff_max=DURABLE_BACKOFF_S_MAX) | options)
