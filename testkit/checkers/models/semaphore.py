"""The semaphore model: no more than a fixed number of permits are held at a time.

| function | argument | result |
|---|---|---|
| acquire | the owner, or None for the process itself | True; False if all permits were held |
| release | the owner, or None for the process itself | None or True; False if the owner had no permit |

Each key is a separate semaphore. In the history's metadata (`History.facts`), `permits` gives the number of permits, all of which are
initially free. An owner can hold several permits.

Permits do not expire in this model. If leases could expire, there could be more holders than permits, and nothing would be left to check.
When recording a history, use leases that outlast every outage. A client that is no longer sure that it holds its permit must record the
release with an unknown outcome.
"""

from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

from quorate.testkit.checkers.histories.history import Operation, Outcome
from quorate.testkit.checkers.models.lock import OwnedModel, owner_of
from quorate.testkit.checkers.models.model import Hint, Step, with_outcome


class SemaphoreState(NamedTuple):
    """The state of a semaphore: the permit holders in a canonical order, and the total number of permits."""

    owners: tuple[object, ...]
    permits: int


class Semaphore(OwnedModel):
    _held = "permit"
    _acquired = bool, "true or false"
    name = "semaphore"
    summary = "semaphores: acquire and release, no more owners at a time than permits"
    functions: Mapping[str, str] = {
        "acquire": "the owner, or none for the process -> true; false if all permits were held",
        "release": "the owner, or none for the process -> nothing or true; false if the owner had no permit",
    }

    def initial(self, operations: Sequence[Operation], facts: Mapping[str, object]) -> Hashable:
        permits = facts.get("permits")
        if not isinstance(permits, int) or isinstance(permits, bool) or permits < 1:
            raise ValueError(f"facts.permits in the history's header must be an integer of at least 1, got {permits!r:.100}")
        return SemaphoreState((), permits)

    def step(self, state: Hashable, operation: Operation) -> Step:
        assert isinstance(state, SemaphoreState), state
        owner, is_known = owner_of(operation), operation.outcome is Outcome.OK
        is_in, is_full = owner in state.owners, len(state.owners) >= state.permits
        if is_known and operation.result is False:
            return is_full if operation.function == "acquire" else not is_in, state
        if operation.function == "acquire":
            if is_full:
                return not is_known, state
            return True, state._replace(owners=tuple(sorted((*state.owners, owner), key=repr)))
        if not is_in:
            return not is_known, state
        place = state.owners.index(owner)
        return True, state._replace(owners=state.owners[:place] + state.owners[place + 1 :])

    def describe_state(self, state: Hashable) -> str:
        assert isinstance(state, SemaphoreState), state
        owners = ", ".join(map(repr, state.owners))
        return f"has {len(state.owners)} of {state.permits} permits taken" + (f" by {owners}" if owners else "")

    def describe_operation(self, operation: Operation) -> str:
        owner = "" if operation.argument in (None, operation.process) else f" for {operation.argument!r}"
        if operation.function == "release":
            return f"had no permit{owner}" if operation.result is False else with_outcome(operation, f"released a permit{owner}")
        if operation.result is False:
            return f"found all permits taken{owner}"
        return with_outcome(operation, f"acquired a permit{owner}")

    def hint(self, stuck: Operation, operations: Sequence[Operation], initial: Hashable) -> Hint | None:
        """Explains an acquisition that succeeded although no permit was free at any time during the call. Returns None for any other
        failure.
        """
        assert isinstance(initial, SemaphoreState), initial
        if stuck.function != "acquire" or stuck.result is not True or stuck.returned is None:
            return None
        inside: dict[object, Operation] = {}
        doubtful = {each.argument for each in operations if each.function == "release" and each.outcome is Outcome.UNKNOWN}
        for other in operations:  # The operations are in invocation order.
            if other.called > stuck.returned:
                break
            if other.function == "release" and other.outcome is not Outcome.FAILED:
                inside.pop(other.argument, None)
            elif other.function == "acquire" and other.result is True and other.returned is not None and other.returned < stuck.called:
                inside[other.argument] = other
        holders = tuple(inside[owner] for owner in inside if owner not in doubtful)[: initial.permits]
        return (f"all {initial.permits} permits were held the whole time", holders) if len(holders) == initial.permits else None
