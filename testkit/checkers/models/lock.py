"""The lock model: a lock has at most one owner at a time, and fencing tokens increase.

| function | argument | result |
|---|---|---|
| acquire | the owner, or None for the process itself | True or the fencing token (an integer); False if the lock was held |
| release | the owner, or None for the process itself | None or True; False if the owner did not hold the lock |

Each key is a separate lock, which is initially free and is not reentrant. Each token is higher than all earlier tokens. If locks expire
with a lease, `expires` must be true in the history's metadata (`History.facts`). In that case only the tokens are checked, because an
acquisition can succeed while another owner appears to hold the lock, and a release can arrive after the lease has expired.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from math import inf
from typing import NamedTuple

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.model import NEVER, Hint, Key, Model, Step, with_outcome


class LockState(NamedTuple):
    """The state of a lock: its owner, the highest fencing token so far, and whether the lock can expire."""

    owner: object
    token: int
    expires: bool


def owner_of(operation: Operation) -> object:
    return operation.process if operation.argument is None else operation.argument


def with_owners(operations: Sequence[Operation]) -> list[Operation]:
    """Fills in the owners, except for indeterminate acquisitions that no release by their owner can follow.

    The owner of such an acquisition affects no result. Without it, the search treats them as identical instead of trying every subset.
    """
    released: dict[object, float] = {}
    for each in operations:
        if each.function == "release":
            released[owner_of(each)] = max(inf if each.returned is None else each.returned, released.get(owner_of(each), -inf))
    return [
        each if each.returned is None and released.get(owner_of(each), -inf) < each.called else replace(each, argument=owner_of(each))
        for each in operations
    ]


class OwnedModel(Model):
    """What locks and semaphores share: `acquire` and `release` by an owner, which is the process unless the operation names one."""

    _held: str
    _acquired: tuple[type, str]
    """The type of the result of `acquire`, and its description."""

    def check(self, operation: Operation) -> None:
        if not isinstance(operation.argument, str | bytes | int | None):
            raise ValueError(f"the owner of a {self._held} must be a string or an integer, got {operation.argument!r:.100}")
        result = operation.result
        if operation.outcome is not Outcome.OK:
            return
        if operation.function == "acquire" and not isinstance(result, self._acquired[0]):
            raise ValueError(f"the result of `acquire` must be {self._acquired[1]}, got {result!r:.100}")
        if operation.function == "release" and not isinstance(result, bool | None):
            raise ValueError(f"the result of `release` must be null, true or false, got {result!r:.100}")

    def is_read(self, operation: Operation) -> bool:
        return operation.result is False

    def partition(self, operations: Sequence[Operation]) -> Iterable[tuple[Key, Sequence[Operation]]]:
        return super().partition(with_owners(operations))


class Lock(OwnedModel):
    _held = "lock"
    _acquired = int, "true, false or a fencing token"
    name = "lock"
    summary = "locks: acquire and release, one owner at a time, increasing fencing tokens"
    functions: Mapping[str, str] = {
        "acquire": "the owner, or none for the process -> true or the fencing token; false if the lock was held",
        "release": "the owner, or none for the process -> nothing or true; false if the owner did not hold the lock",
    }

    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        expires = facts.get("expires", False)
        if not isinstance(expires, bool):
            raise ValueError(f"facts.expires in the history's header must be true or false, got {expires!r:.100}")
        return LockState(None, -1, expires)

    def step(self, state: Hashable, operation: Operation) -> Step:
        assert isinstance(state, LockState), state
        if operation.function == "acquire":
            return self._acquire(state, operation)
        is_mine = state.owner == operation.argument
        free = LockState(None, state.token, state.expires)
        if operation.outcome is not Outcome.OK:
            return True, free if is_mine else state
        if operation.result is False:
            return not is_mine or state.expires, state
        return is_mine, free if is_mine else state

    def _acquire(self, state: LockState, operation: Operation) -> Step:
        owner, token, result = owner_of(operation), state.token, operation.result
        is_free = state.owner is None or state.expires
        if operation.outcome is not Outcome.OK:
            return True, LockState(owner, token + 1, state.expires) if is_free else state
        if result is False:
            return state.owner is not None, state
        if result is not True and isinstance(result, int) and result <= token:
            return False, NEVER
        if not is_free:
            return False, state
        return True, LockState(owner, token if result is True or not isinstance(result, int) else result, state.expires)

    def describe_state(self, state: Hashable) -> str:
        assert isinstance(state, LockState), state
        token = f" (highest token {state.token})" if state.token >= 0 else ""
        return ("is free" if state.owner is None else f"is held by {state.owner!r}") + token

    def describe_operation(self, operation: Operation) -> str:
        owner = "" if operation.argument in (None, operation.process) else f" for {operation.argument!r}"
        if operation.function == "release":
            return f"did not hold the lock{owner}" if operation.result is False else with_outcome(operation, f"released{owner}")
        if operation.result is False:
            return f"failed to acquire the lock{owner}"
        token = f" with token {operation.result}" if operation.result is not True and operation.outcome is Outcome.OK else ""
        return with_outcome(operation, f"acquired{owner}{token}")

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Explains an acquisition whose fencing token is not higher than an earlier token. Returns None for any other failure."""
        token = stuck.result
        if stuck.function != "acquire" or isinstance(token, bool) or not isinstance(token, int):
            return None
        for other in operations:
            is_before = other.function == "acquire" and other.returned is not None and other.returned < stuck.called
            if is_before and type(other.result) is int and other.result >= token:
                return f"token {other.result} had been issued earlier", (other,)
        return None
