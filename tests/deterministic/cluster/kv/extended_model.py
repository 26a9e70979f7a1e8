"""A naive model of extended transactions and selections, and a seeded source of random ones.

The model keeps a full copy of the keys for every revision, and shares no code with the state machine.
"""

import operator
from collections.abc import Iterator
from random import Random
from typing import Any

from quorate.cluster.kv_api import codes
from quorate.cluster.kv_api.results import (
    DeleteResult,
    FutureRevision,
    GetResult,
    KeyNotFound,
    KeyValue,
    PutResult,
    RangeResult,
    TxnResult,
)
from quorate.errors import Compacted, LeaseNotFound

Step = tuple[Any, ...]
Keys = dict[bytes, KeyValue]

LEASES = (1 << 53, (1 << 53) + 1)
MISSING_LEASE = 77
KEYS = [b"a", b"a\0", b"a/1", b"a/2", b"a/3", b"a\xff", b"b", b"b/1", b"b/2", b"c", b"d", b"e"]
VALUES = [b"", b"x", b"xy", b"y", b"x" * 300, b"x" * 5_000]

_COMPARED = ["value", "version", "create_revision", "mod_revision", "lease"]
_SORTED = ["key", "version", "create_revision", "mod_revision", "value"]
_RELATIONS = [operator.eq, operator.ne, operator.lt, operator.gt]


def _within(keys: Keys, start: bytes, end: bytes) -> list[KeyValue]:
    return [keys[key] for key in sorted(keys) if start <= key and (not end or key < end)]


def _holds(keys: Keys, comparison: Step) -> bool:
    target, *where, relation, operand = comparison
    items = _within(keys, *where) if len(where) == 2 else [keys[key] for key in where if key in keys]
    if not items and target == 0:
        return len(where) == 1 and _RELATIONS[relation] is operator.ne
    return all(_RELATIONS[relation](getattr(item, _COMPARED[target]), operand) for item in items or [KeyValue(b"", b"", 0, 0, 0)])


class Model:
    """The keys at every revision."""

    def __init__(self) -> None:
        self.states: list[Keys] = [{}]
        self.compacted = 0

    @property
    def revision(self) -> int:
        return len(self.states) - 1

    def run(self, operation: Step) -> Any:
        """Returns the result of a transaction or a selection, or the class of its error."""
        is_transaction = operation[0] == codes.EXTENDED_TXN
        steps = list(self._leaves(operation)) if is_transaction else [operation]
        self._keys, self._has_written = dict(self.states[-1]), False
        try:
            for step in steps:
                self._check_put(step)
            for step in steps:
                self._check_revision(step)
            result = self._step(operation)
        except (KeyNotFound, LeaseNotFound, Compacted, FutureRevision) as error:
            return type(error)
        if self._keys != self.states[-1]:
            self.states.append(self._keys)
        return self._capped(result)

    def _capped(self, result: Any) -> Any:
        """A transaction that deletes again all that it has created makes no revision."""
        if isinstance(result, TxnResult):
            result = result._replace(results=tuple(map(self._capped, result.results)))
        return result._replace(revision=min(result.revision, self.revision))

    def _branch(self, transaction: Step) -> tuple[bool, list[Step]]:
        _, comparisons, then, otherwise = transaction
        succeeded = all(_holds(self.states[-1], comparison) for comparison in comparisons)
        return succeeded, then if succeeded else otherwise

    def _leaves(self, transaction: Step) -> Iterator[Step]:
        for step in self._branch(transaction)[1]:
            yield from self._leaves(step) if step[0] == codes.EXTENDED_TXN else [step]

    def _check_put(self, step: Step) -> None:
        match step:
            case (codes.PUT, key, _, _, flags) if flags & codes.MUST_EXIST and key not in self._keys:
                raise KeyNotFound("")
            case (codes.PUT, _, _, lease, flags) if lease == MISSING_LEASE and not flags & codes.KEEP_LEASE:
                raise LeaseNotFound("")

    def _check_revision(self, step: Step) -> None:
        match step:
            case (codes.GET, _, revision):
                flags = 0
            case (codes.SELECT | codes.RANGE, _, _, _, revision, flags, *_):
                pass
            case _:
                return
        if revision > self.revision:
            raise FutureRevision("")
        if revision and (revision <= self.compacted if flags & codes.AFTER_COMPACTED else revision < self.compacted):
            raise Compacted("")

    @property
    def _now(self) -> int:
        return self.revision + self._has_written

    def _at(self, revision: int) -> Keys:
        return self.states[revision] if revision else self._keys

    def _step(self, step: Step) -> Any:
        match step:
            case (codes.EXTENDED_TXN, *_):
                succeeded, steps = self._branch(step)
                results = tuple(map(self._step, steps))
                return TxnResult(succeeded, self._now, results)
            case (codes.PUT, key, value, lease, flags):
                return self._put(key, value, lease, flags)
            case (codes.DELETE_RANGE, start, end, 0, flags):
                gone = [self._keys.pop(item.key) for item in _within(self._keys, start, end)]
                self._has_written |= bool(gone)
                return DeleteResult(self._now, len(gone), False, tuple(gone) if flags else ())
            case (codes.GET, key, *revision):
                return GetResult(self._now, self._at(sum(revision)).get(key))
        return self._select(*step[1:])

    def _put(self, key: bytes, value: bytes, lease: int, flags: int) -> PutResult:
        old = self._keys.get(key)
        if old is None and flags & codes.MUST_EXIST:
            raise KeyNotFound("")
        self._has_written = True
        base = old or KeyValue(key, value, self._now, 0, 0)
        self._keys[key] = base._replace(
            value=base.value if flags & codes.KEEP_VALUE else value,
            lease=base.lease if flags & codes.KEEP_LEASE else lease,
            mod_revision=self._now,
            version=base.version + 1,
        )
        return PutResult(self._now, old if flags & codes.PREVIOUS else None)

    def _select(self, start: bytes, end: bytes, limit: int, revision: int, flags: int, target: int = 0, *bounds: int) -> RangeResult:
        items = _within(self._at(revision), start, end)
        total = len(items)
        tests = [
            ("mod_revision", operator.ge),
            ("mod_revision", operator.le),
            ("create_revision", operator.ge),
            ("create_revision", operator.le),
        ]
        for bound, (name, passes) in zip(bounds, tests):
            items = [item for item in items if not bound or passes(getattr(item, name), bound)]
        if flags & codes.COUNT_ONLY:
            items = []
        items.sort(key=operator.attrgetter(_SORTED[target]), reverse=bool(flags & codes.DESCENDING))
        if flags & codes.KEYS_ONLY:
            items = [item._replace(value=b"") for item in items]
        return RangeResult(self._now, total, 0 < limit < len(items), tuple(items[: limit or None]))


class Requests:
    """Random operations on a few keys, with revisions around the interesting ones of a model."""

    def __init__(self, seed: int, model: Model) -> None:
        self.random, self._model = Random(seed), model

    def _sometimes(self, share: float, number: int) -> int:
        return number if self.random.random() < share else 0

    def revision(self) -> int:
        now, compacted = self._model.revision, self._model.compacted
        edges = [now + 1, compacted, compacted - 1]
        return max(1, self.random.choice(edges) if self.random.random() < 0.1 else self.random.randint(max(compacted, now - 15), now))

    def span(self) -> tuple[bytes, bytes]:
        start = self.random.choice([*KEYS, b"", b"", b""])
        return start, self.random.choice([b"", b"z", start + b"\0", self.random.choice(KEYS)])

    def selection(self) -> Step:
        sometimes = self._sometimes
        flags = sometimes(0.2, codes.KEYS_ONLY) | sometimes(0.1, codes.COUNT_ONLY)
        flags |= sometimes(0.4, codes.DESCENDING) | sometimes(0.5, codes.AFTER_COMPACTED)
        limit, revision = sometimes(0.5, self.random.choice([1, 2, 5])), sometimes(0.4, self.revision())
        filters = [sometimes(0.1, self.revision()) for _ in range(4)]
        return codes.SELECT, *self.span(), limit, revision, flags, sometimes(0.6, self.random.randrange(5)), *filters

    def comparison(self) -> Step:
        pick, target = self.random.choice, self.random.randrange(5)
        operands: list[list[Any]] = [VALUES, [0, 1, 2], [0, self.revision()], [0, self.revision()], [0, *LEASES]]
        where = self.span() if self.random.random() < 0.6 else (pick(KEYS),)
        return target, *where, self.random.randrange(4), pick(operands[target])

    def put(self) -> Step:
        pick, sometimes = self.random.choice, self._sometimes
        flags = sometimes(0.3, codes.PREVIOUS) | sometimes(0.1, codes.KEEP_LEASE)
        flags |= sometimes(0.1, codes.KEEP_VALUE) | sometimes(0.1, codes.MUST_EXIST)
        return codes.PUT, pick(KEYS), pick(VALUES), sometimes(0.3, pick([*LEASES * 5, MISSING_LEASE])), flags

    def _step(self) -> Step:
        key, revision = self.random.choice(KEYS), self._sometimes(0.5, self.revision())
        span = self.span() if self.random.random() < 0.2 else (key, key + b"\0")
        steps = [self.put(), self.selection(), (codes.DELETE_RANGE, *span, 0, self.random.randrange(2))]
        steps += [(codes.GET, key, revision) if revision else (codes.GET, key), (codes.RANGE, *self.span(), 3, revision, 0)]
        return self.random.choices(steps, [6, 4, 2, 1, 1])[0]

    def transaction(self, *, writes: bool, depth: int = 1) -> Step:
        def branch() -> list[Step]:
            steps = [self._step() if writes else self.selection() for _ in range(self.random.randrange(5))]
            if depth < 3 and self.random.random() < 0.3:
                steps.insert(self.random.randint(0, len(steps)), self.transaction(writes=writes, depth=depth + 1))
            return steps

        return codes.EXTENDED_TXN, [self.comparison() for _ in range(self.random.randrange(3))], branch(), branch()
