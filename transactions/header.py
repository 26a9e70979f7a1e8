"""The HTTP header by which a request names its transaction, and the response reports the service's vote.

Quorate-Transaction: <gid>; left=8.5                    seconds until the deadline
Quorate-Transaction: <gid>; branches=1; voted=shop.3f9a  the answer: it took part, and these branches are prepared
Quorate-Transaction: <gid>; failed=1                    it took part, and must not be committed
"""

from collections.abc import Mapping
from typing import NamedTuple

from quorate.errors import BadRequest
from quorate.transactions.records import is_gid

HEADER = "Quorate-Transaction"
LEFT_S = 30.0
"""For work in a transaction whose caller does not say how long it lasts."""
LEFT_S_MAX = 30 * 86_400.0


class Invitation(NamedTuple):
    """What a request says of the transaction that it belongs to."""

    gid: str
    left: float = LEFT_S

    def __str__(self) -> str:
        return f"{self.gid}; left={self.left:.3f}"

    @classmethod
    def parse(cls, header: str) -> "Invitation":
        """BadRequest for what is none."""
        gid, values = parse_header(header)
        try:
            left = min(max(float(values.get("left", LEFT_S)), 0.001), LEFT_S_MAX)
        except ValueError:
            raise BadRequest(f"{HEADER}: `left` is a number of seconds, not {values['left']!r:.40}") from None
        return cls(gid, left)


def votes_of(gid: str, header: str | None) -> tuple[str, ...] | None:
    """The branches that a service has prepared, by the header of its answer; None if it failed in its part."""
    if header is None:
        return ()
    answered, values = parse_header(header)
    return None if answered != gid or "failed" in values else voted_branches(values)


def voted_branches(values: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(filter(None, values.get("voted", "").split(",")))


def parse_header(header: str) -> tuple[str, dict[str, str]]:
    gid, *rest = (part.strip() for part in header.split(";"))
    if not is_gid(gid):
        raise BadRequest(f"{HEADER}: it begins with the transaction's id, 32 hexadecimal digits, not {gid!r:.60}")
    return gid, {name.strip(): value.strip() for name, _, value in (part.partition("=") for part in rest)}
