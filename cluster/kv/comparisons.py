"""The comparisons of a transaction: their two forms, and whether one holds for a record.

[target, key, relation, operand] compares one key. [target, start, end, relation, operand] compares every key of a range, and is valid only
in an extended transaction. The second form follows etcd: an empty range counts as one missing key, and the value of a missing key fails
every relation. In the first form, that value is unequal to every operand.
"""

import operator
from collections.abc import Callable
from typing import Any, NamedTuple

from quorate.cluster.kv.store import metadata, value_span
from quorate.cluster.kv_api.commands import Relation, Target
from quorate.cluster.kv_api.limits import bad_request, checked_bound, checked_key
from quorate.cluster.wire.stored_messages import StoredMessage

_VALUE, _NOT_EQUAL = int(Target.VALUE), int(Relation.NOT_EQUAL)
_FIELDS: dict[int, int] = {Target.VALUE: 0, Target.CREATE_REVISION: 1, Target.MOD_REVISION: 2, Target.VERSION: 3, Target.LEASE: 4}
"""The position of each target in an unpacked record."""
_RELATIONS: dict[int, Callable[[Any, Any], bool]] = {
    Relation.EQUAL: operator.eq,
    Relation.NOT_EQUAL: operator.ne,
    Relation.LESS: operator.lt,
    Relation.GREATER: operator.gt,
}


class Condition(NamedTuple):
    """A comparison that has been validated."""

    target: int
    start: bytes
    end: bytes | None
    """The end of the range, or None in the form that compares one key."""
    relation: int
    operand: bytes | int

    @property
    def reads_values(self) -> bool:
        return self.target == _VALUE

    def holds(self, record: bytes | None) -> bool:
        """Returns True if the comparison holds for a record. None stands for a missing key."""
        target, _, end, relation, operand = self
        if not isinstance(operand, bytes):
            return _RELATIONS[relation](0 if record is None else metadata(record)[_FIELDS[target]], operand)
        if record is None:
            return end is None and relation == _NOT_EQUAL
        # One byte more than the operand decides every relation, so a large value is not copied.
        first, stop = value_span(record)
        return _RELATIONS[relation](record[first : min(stop, first + len(operand) + 1)], operand)


def checked_condition(comparison: object, *, allows_range: bool) -> Condition:
    match comparison:
        case [int(target), key, int(relation), (bytes() | int()) as operand] if target in _FIELDS and relation in _RELATIONS:
            condition = Condition(target, checked_key(key), None, relation, operand)
        case [int(target), start, end, int(relation), (bytes() | int()) as operand] if (
            allows_range and target in _FIELDS and relation in _RELATIONS
        ):
            condition = Condition(target, checked_bound(start), checked_bound(end), relation, operand)
        case _:
            raise bad_request(StoredMessage.INVALID_COMPARISON.format())
    if (target == _VALUE) != isinstance(operand, bytes):
        raise bad_request(StoredMessage.INVALID_OPERAND.format())
    return condition
