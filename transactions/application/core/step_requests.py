"""The caller's side of the requests with which a step of a durable saga lets services join its run. See sagas/joined.py.

Invariant: an attempt succeeds only if each of its requests has been answered with a yes vote. Each request lists the branches of the
earlier ones, from which a service derives the same branch ids in every attempt. That requires one request at a time.
"""

import asyncio
from urllib.parse import unquote

from quorate import tracing
from quorate.errors import BadRequest, QuorateError, Refused, Unavailable
from quorate.loops import running_loop
from quorate.transactions.model.errors import NotJoined
from quorate.transactions.model.header import NoVote, TransactionHeader, parse_header, voted_branches

UNANSWERED = "a request to a service has not been answered, so the step must be repeated; a step makes one request at a time"
CONCURRENT = "a step of a durable saga must make one request at a time; to call services concurrently, use `saga.gather` with children"
TEMPORARY_STATUSES = 408, 423, 425, 429
"""A no vote with another 4xx status is a refusal, because that is how the handlers of plain transactions refuse."""


class StepRequests:
    """The requests of one attempt, or of one request that a service is serving. `obstacle` says why there can be none."""

    def __init__(self, invitation: TransactionHeader, obstacle: str = "") -> None:
        self._invitation = invitation
        self._obstacle = obstacle
        self.voted = list(invitation.voted)
        self.failure: tuple[NoVote, str] | None = None
        """The first reason why the attempt cannot succeed."""
        self.has_invited = False
        self._is_waiting = False
        self._sender: asyncio.Task[object] | None = None

    @property
    def may_have_joined(self) -> bool:
        return bool(self.voted or self.failure or self._is_waiting)

    def fail(self, kind: NoVote, reason: str) -> None:
        self.failure = self.failure or (kind, reason)

    def error(self) -> QuorateError | None:
        """Returns what the attempt must raise, given that no request is meant to be under way."""
        if self._is_waiting:
            self.fail(NoVote.RETRY, UNANSWERED)
        if self.failure is None:
            return None
        kind, reason = self.failure
        return {NoVote.DECLINED: Refused, NoVote.MISUSE: BadRequest}.get(kind, Unavailable)(reason)

    def header(self) -> str:
        if self._obstacle:
            self.fail(NoVote.MISUSE, self._obstacle)
        sender = asyncio.current_task() if running_loop() is not None else None
        if self._is_waiting and self._sender is not None and self._sender is not sender and not self._sender.done():
            self.fail(NoVote.MISUSE, CONCURRENT)
        if (error := self.error()) is not None:
            raise error
        self.has_invited = self._is_waiting = True
        self._sender = sender
        return str(self._invitation._replace(trace=tracing.carried(), voted=tuple(self.voted)))

    def record_vote(self, header: str | None, service: str, status: int | None) -> None:
        """Raises NotJoined if the service has not joined."""
        self._is_waiting = False
        try:
            gid, values = parse_header(header or "")
        except BadRequest:
            gid, values = "", {}
        if gid != self._invitation.gid:
            has_failed = status is not None and status >= 400  # Otherwise, every repeat would have another effect.
            cause = "it has failed, or it " if has_failed else "it "
            reason = f"{service} responded{f' with status {status}' if status else ''} without a vote: {cause}lacks the middleware"
            self.fail(NoVote.RETRY if has_failed else NoVote.MISUSE, reason)
            raise NotJoined(reason)
        if (kind := values.get("failed")) is not None:
            reason = unquote(values.get("reason", "")) or "it has failed, or its release of Quorate cannot join a durable saga"
            vote = NoVote(kind) if kind in NoVote else NoVote.RETRY
            is_final = vote is NoVote.RETRY and status in range(400, 500) and status not in TEMPORARY_STATUSES
            self.fail(NoVote.DECLINED if is_final else vote, f"{service} voted no: {reason}")
        self.voted += voted_branches(values)
