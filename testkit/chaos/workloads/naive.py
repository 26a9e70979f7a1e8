"""A client without sessions that retries an uncertain write as a new command.

It is used only in control runs, whose histories the checkers must reject. A put that is applied twice is one operation for the caller but
two for the service.
"""

from collections.abc import Iterable

from quorate.cluster.client import Client
from quorate.cluster.kv_api.commands import Text
from quorate.cluster.kv_api.results import PutResult
from quorate.errors import QuorateError

ATTEMPT_TIMEOUT_S = 0.15
"""The timeout of one attempt. It is a few heartbeats, which is far less than an election takes."""


class NaiveClient(Client):
    def __init__(self, endpoints: str | Iterable[str], *, timeout: float, only_given: bool = False) -> None:
        super().__init__(endpoints, timeout=timeout, only_given=only_given, exactly_once=False)

    async def put(self, key: Text, value: Text, *, timeout: float | None = None, **_: object) -> PutResult:
        deadline_ms = self._deadline_ms(timeout)
        uncertain: QuorateError | None = None
        while True:
            try:
                return await super().put(key, value, timeout=ATTEMPT_TIMEOUT_S)
            except QuorateError as error:
                uncertain = uncertain if error.definite else error
                if self._now_ms() >= deadline_ms:
                    raise (uncertain or error) from None
