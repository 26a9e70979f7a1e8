"""The HTTP header that propagates a transaction in a request and carries the service's vote in the response.

Quorate-Transaction: <gid>; left=8.5                     request: the number of seconds until the deadline
Quorate-Transaction: <gid>; branches=1; voted=shop.3f9a  response: the service joined and has prepared these branches
Quorate-Transaction: <gid>; failed=1                     response: the service joined and votes no

In either response, `refused` can list the branches that were registered but had no effect. `readonly=1` means that none of the
prepared branches has written anything. In a request, `calls` lists ids that the caller can revoke; see core/calls.py. In both
directions, `wrote` lists digests of the XA databases in which services have written.

A request of a durable saga has `step`, the step's earlier branches in `voted`, and `committed=1` after the run's commit. A no vote then has
a `reason`, and `failed` is a `NoVote`.
"""

import re
from collections.abc import Collection, Mapping
from enum import StrEnum
from typing import NamedTuple

from quorate.errors import BadRequest
from quorate.inputs.arguments import check_number
from quorate.transactions.model.records import is_gid

HEADER = "Quorate-Transaction"
REMAINING_S_DEFAULT = 30.0
"""The time until the deadline that is assumed if a header has no `left` parameter."""
REMAINING_S_MAX = 30 * 86_400.0


class NoVote(StrEnum):
    """What a service's no vote means for the step of a durable saga."""

    RETRY = "1"
    DECLINED = "declined"
    MISUSE = "misuse"


class TransactionHeader(NamedTuple):
    """The `Quorate-Transaction` header of a request: the transaction's id and the seconds until its deadline."""

    gid: str
    left: float = REMAINING_S_DEFAULT
    trace: str = ""
    """The caller's trace context, from `tracing.carried`."""
    calls: tuple[str, ...] = ()
    wrote: tuple[str, ...] = ()
    step_index: int | None = None
    """The position in a run's journal of the step that sends the request."""
    is_committed: bool = False
    voted: tuple[str, ...] = ()
    """The branches that the earlier requests of the step's attempt have used."""

    def __str__(self) -> str:
        calls = f"; calls={','.join(self.calls)}" if self.calls else ""
        if self.step_index is not None:
            calls += f"; step={self.step_index}{'; committed=1' * self.is_committed}" + f"; voted={','.join(self.voted)}" * bool(self.voted)
        return f"{self.gid}; left={self.left:.3f}{calls}{wrote_parameter(self.wrote)}" + (self.trace and f"; trace={self.trace}")

    @classmethod
    def parse(cls, header: str) -> TransactionHeader:
        """Parses the header. Raises BadRequest if it is invalid."""
        gid, values = parse_header(header)
        try:
            left = min(max(float(values.get("left", REMAINING_S_DEFAULT)), 0.001), REMAINING_S_MAX)
        except ValueError:
            raise BadRequest(f"`left` in the {HEADER} header must be a number of seconds, got {values['left']!r:.40}") from None
        check_number(left, f"`left` in the {HEADER} header")
        if (step := values.get("step")) is not None and not re.fullmatch("[0-9]{1,4}", step):
            raise BadRequest(f"`step` in the {HEADER} header must be a number, got {step!r:.40}")
        of_run = None if step is None else int(step), "committed" in values, voted_branches(values)
        return cls(gid, left, values.get("trace", ""), voted_branches(values, "calls"), voted_branches(values, "wrote"), *of_run)


def wrote_parameter(digests: Collection[str]) -> str:
    return f"; wrote={','.join(sorted(digests))}" if digests else ""


def no_vote(gid: str) -> str:
    """Returns the response header of a service that votes no."""
    return f"{gid}; failed=1"


def votes_of(gid: str, header: str | None) -> tuple[str, ...] | None:
    """Returns the prepared branches that a service lists in its response header, or None if the service voted no."""
    if header is None:
        return ()
    answered, values = parse_header(header)
    return None if answered != gid or "failed" in values else voted_branches(values)


def refused_of(gid: str, header: str | None) -> tuple[str, ...]:
    """Returns the branches without an effect that a service lists in its response header."""
    answered, values = parse_header(header or gid)
    return voted_branches(values, "refused") if answered == gid else ()


def voted_branches(values: Mapping[str, str], parameter: str = "voted") -> tuple[str, ...]:
    return tuple(filter(None, values.get(parameter, "").split(",")))


def parse_header(header: str) -> tuple[str, dict[str, str]]:
    gid, *rest = (part.strip() for part in header.split(";"))
    if not is_gid(gid):
        raise BadRequest(f"the {HEADER} header must start with a transaction id of 32 hexadecimal digits, got {gid!r:.60}")
    return gid, {name.strip(): value.strip() for name, _, value in (part.partition("=") for part in rest)}
