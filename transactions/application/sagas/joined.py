"""A service's side of a request from a step of a durable saga. core/step_requests.py is the caller's side.

Invariant: a database action takes effect once, however often the step is repeated. The id of its branch depends only on the step, the
action and the number of its earlier calls in the attempt, and the action's result is stored with its writes. The branch is in the run's
record before its work begins, so a rollback compensates it.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from itertools import count
from typing import Any, NoReturn
from urllib.parse import quote

from quorate.errors import BadRequest, Refused, is_application_refusal
from quorate.tasks import cancellation_count
from quorate.transactions.application.actions.actions import TccAction
from quorate.transactions.application.actions.failures import Failure, failure_of
from quorate.transactions.application.core.host import ActionHost, HostedAction
from quorate.transactions.application.core.joining import JoinedTransaction
from quorate.transactions.application.core.life_cycle import LifeCycle
from quorate.transactions.application.core.participants import Participants
from quorate.transactions.application.core.scopes import Child, Scope
from quorate.transactions.application.core.step_requests import StepRequests
from quorate.transactions.application.core.write_rights import current_rights
from quorate.transactions.application.sagas.attempts import summary
from quorate.transactions.model.errors import Closed
from quorate.transactions.model.header import NoVote, TransactionHeader
from quorate.transactions.model.log import CoordinatorLog
from quorate.transactions.model.owners import owner_of
from quorate.transactions.model.resources import BranchId
from quorate.transactions.model.sagas.commands import Denied, JoinRun, OtherValue
from quorate.transactions.model.sagas.log import SagaLog
from quorate.transactions.model.sagas.records import JoinedAction, digest
from quorate.transactions.model.sagas.values import decode, encode, is_equal

CANNOT_JOIN = (
    'a request of a durable saga can contain only actions of a database with mode="local", because the run may last for days; move its '
    "sessions, keys, messages and other steps into such an action, into a child saga, or inside `with detached():`"
)
CANNOT_WAIT = (
    "cannot wait for the outcome of a durable saga, which may outlive this process; do its work in the action's confirm handler, or call "
    "the action inside `with allow_writes():` if it may run at once, even if the saga then rolls back"
)
OTHER_ARGUMENTS = (
    "its arguments differ from those in an earlier attempt of the step; read data and create IDs inside the action, or let the saga pass "
    "them"
)
STEM_LENGTH_MAX, ID_DIGEST_BYTES = 40, 8
REASON_LENGTH_MAX = 400
"""The length to which the reason of a no vote is cut. Proxies limit a response's headers to a few kilobytes."""
VOTES = {Failure.DECLINED: NoVote.DECLINED, Failure.MISUSE: NoVote.MISUSE}


class StepHost(ActionHost):
    """The host of the code that serves the request."""

    requests: StepRequests

    def __init__(self, life: LifeCycle, participants: Participants, invitation: TransactionHeader) -> None:
        super().__init__(life, participants)
        self.requests = StepRequests(invitation)
        self._invitation = invitation

    @property
    def branch_ids(self) -> list[str]:
        """The branches of this request, including those in the services that it has called."""
        return self.requests.voted[len(self._invitation.voted) :]

    @property
    def has_written(self) -> bool:
        return bool(self.branch_ids)

    @property
    def defers_effects(self) -> bool:
        return not self._invitation.is_committed and None not in current_rights().allowed

    def add_commit_listener(self, listener: Callable[[], Awaitable[object]], description: str) -> None:
        self.life.fail(refusal := BadRequest(f"{description} {CANNOT_WAIT}"))
        raise refusal

    def join(self) -> NoReturn:
        self.life.fail(refusal := BadRequest(CANNOT_JOIN))
        raise refusal

    async def call(self, action: HostedAction, args: tuple[object, ...], kwargs: Mapping[str, object]) -> Any:
        if not isinstance(action, TccAction):
            self.join()
        life, earlier_count = self.life, cancellation_count()
        async with Child(life.scopes):
            life.check_open()
            try:
                return decode(await self._try(action, args, kwargs), is_exact=False)
            except BaseException as error:
                kind = VOTES.get(failure_of(error, earlier_count, is_clean=False, is_in_database=True), NoVote.RETRY)
                self.requests.fail(kind, f"the action {action.name} failed: {summary(error)}")
                life.fail(error)
                raise

    async def _try(self, action: TccAction[..., Any], args: tuple[object, ...], kwargs: Mapping[str, object]) -> bytes:
        life, step_index = self.life, self._invitation.step_index
        assert step_index is not None
        action.check_call(life, args, kwargs, has_committed=self._invitation.is_committed)
        arguments = encode(f"the arguments of {action.name}", [list(args), kwargs])
        name = await self.participants.qualified_name(action, life.log.id)
        stem = f"{action.name[:STEM_LENGTH_MAX]}.{step_index + 1}"
        ids = (f"{stem}.{digest(action.name, owner_of(name), index)[:ID_DIGEST_BYTES].hex()}" for index in count())
        self.requests.voted.append(id := next(each for each in ids if each not in self.requests.voted))
        joined = await self._register(JoinedAction(step_index, id, name, arguments, life.log.worker))
        scope = Scope(life.scopes, f"the try phase of {action.name}")
        scope.compensated_action = "" if self._invitation.is_committed else action.name
        try:
            with life.work_span("action", action.name, "tcc"):
                result = await action.try_once(
                    BranchId(life.log.id, life.gid, id), args, kwargs, partial(encode, f"the result of {action.name}")
                )
        finally:
            scope.end()
        if "confirm" in action.handlers:
            await self._register(joined._replace(is_tried=True, result=result))
        return result

    async def _register(self, action: JoinedAction) -> JoinedAction:
        result = await SagaLog(self.life.log).write(JoinRun(self.life.gid, action))
        if isinstance(result, Denied):
            raise Closed(f"cannot join run {self.life.gid}, because {result.reason}")
        if not isinstance(result, OtherValue):
            return action
        if not is_equal(result.value, action.arguments):
            raise Refused(OTHER_ARGUMENTS)
        return await self._register(action._replace(arguments=result.value))


class JoinedStep(JoinedTransaction):
    """This process's share of a run. Its work is committed at once, so the vote only tells the step whether to continue."""

    _host: StepHost

    def __init__(self, log: CoordinatorLog, participants: Participants, invitation: TransactionHeader) -> None:
        super().__init__(log, participants, invitation, "")
        self._host = StepHost(self._life, participants, invitation)

    @property
    def has_worked(self) -> bool:
        return self._host.has_written or super().has_worked

    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        self._host.join()

    async def vote_for_error(self, error: Exception) -> str | None:
        if self._vote:
            return None
        self.fail(error)
        return await self.vote()

    async def vote(self) -> str:
        if not self._vote:
            requests = self._host.requests
            await super().vote()
            if (error := self._life.scopes.failure) is not None:
                kind = NoVote.DECLINED if is_application_refusal(error) else NoVote.RETRY
                requests.fail(NoVote.MISUSE if isinstance(error, BadRequest) else kind, summary(error))
            if requests.error() is None or requests.failure is None:
                self._life.rollback_listeners.clear()  # They would have to wait for the run.
                self._vote = f"{self.gid}; branches={len(self._host.branch_ids)}; voted={','.join(self._host.branch_ids)}"
            else:
                kind, reason = requests.failure
                self._vote = f"{self.gid}; failed={kind}; reason={quote(reason[:REASON_LENGTH_MAX], safe=' :', errors='replace')}"
        return self._vote
