"""Adaptive throttling: a client that is refused much sends less, by itself. Beyer et al., "Site Reliability Engineering", chapter 21.

A breaker lets all calls through or none. This lets through as many as the other side takes, and `surplus` times that, by which it notices
when it takes more again.
"""

from random import Random
from types import TracebackType

from quorate.clock import Clock, ns_reader
from quorate.errors import BadRequest
from quorate.primitives.decorators import BlockProtection, check_name
from quorate.primitives.errors import Throttled
from quorate.primitives.resilience.timeouts import has_failed
from quorate.primitives.resilience.windows import TimeWindow


class Throttle(BlockProtection):
    """Refuses a call with the chance max(0, (requests - surplus * accepted) / (requests + 1)), of those in the last `period` seconds.

    `refusals`: exceptions that say that the other side did not accept it. The timeout of a Guard or a Service always does.
    Raises Throttled in place of a call that it refuses. Threads and event loops may share it."""

    def __init__(
        self,
        name: str = "",
        *,
        surplus: float = 2,
        period: float = 120,
        refusals: type[Exception] | tuple[type[Exception], ...] = Exception,
        clock: Clock | None = None,
        rng: Random | None = None,
    ) -> None:
        check_name(name)
        if surplus < 1 or period <= 0:
            raise BadRequest(f"surplus is at least 1, and a period above 0 seconds, not {surplus} and {period}")
        self.name = name
        self._surplus = surplus
        self._refusals = refusals
        self._window = TimeWindow(round(period * 1e9), ns_reader(clock))
        self._rng = rng or Random()

    def __repr__(self) -> str:
        return f"<Throttle {self.name} refuses {self.refused_share:.0%}>"

    @property
    def refused_share(self) -> float:
        """The chance that the next call is refused."""
        requests, not_accepted, _ = self._window.count()
        return max(0.0, (requests - self._surplus * (requests - not_accepted)) / (requests + 1))

    def __enter__(self) -> "Throttle":
        if self._rng.random() < self.refused_share:
            requests, not_accepted, _ = self._window.count()
            self._window.add(failed=True)
            raise Throttled(f"{self.name} accepted only {requests - not_accepted} of {self._window}: this one was not made")
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        failed = has_failed(None if isinstance(error, GeneratorExit) else error, self._refusals)
        if failed is not None:
            self._window.add(failed=failed)

    async def __aenter__(self) -> "Throttle":
        return self.__enter__()

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.__exit__(kind, error, trace)
