"""The state of the key-value model: the keys, their values, and what is known about their revisions.

If no response in a history contains revisions or versions, the state omits them too. States that would differ only in revisions or versions
then compare equal.

Otherwise, a write with an unknown revision is assigned the lowest revision that its position in the order allows. Each key that the write
sets stores this lower bound as a negative number. Between two known revisions, the true revisions of such writes can exceed their lower
bounds by at most the number of unused revisions in that interval. This number is called the slack, and `ceilings` records it. Each write
exceeds its lower bound by at least as much as the preceding write does. When a revision becomes known, it constrains the unknown revisions
before and after it. An unknown revision with no slack becomes known.

Pre-existing keys have the revision None, which can stand for a different revision for each key. A key's version is None if the creation of
the key was not observed.
"""

import operator
from bisect import bisect_left
from collections.abc import Callable, Iterable
from typing import NamedTuple

from quorate.testkit.checkers.models.model import Undecided


class Contradiction(Exception):
    """An operation's result is impossible in the current state of the model."""


class Impossible(Contradiction):
    """An operation's result is impossible in the current state and in all later states, because the store's revision only increases."""


Revision = int | None
"""The revision of a key. A positive value is exact, a negative value is the negated lower bound of an unknown revision, and None means that
the key predates the history.
"""
Item = tuple[bytes, object, Revision, int | None, Revision]
"""A key-value entry, as a tuple of key, value, modification revision, version and creation revision."""

_RELATIONS: dict[str, Callable[[object, object], bool]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,  # type: ignore[dict-item]
    ">": operator.gt,  # type: ignore[dict-item]
}


_TARGET_INDEXES = {"mod_revision": 2, "version": 3, "create_revision": 4}
"""Maps each comparison target to the index of the corresponding field in an `Item`."""


class StoreState(NamedTuple):
    items: tuple[Item, ...]
    """The entries, sorted by key."""
    floor: int
    """A lower bound on the store's revision."""
    counts: bool
    """True if revisions and versions are tracked."""

    ceilings: tuple[tuple[int, int], ...] = ()
    """One pair for each sequence of consecutive unknown revisions, in order. The first item is the highest lower bound in the sequence. The
    second item is the slack, which is the maximum amount by which the true revisions can exceed their lower bounds.
    """
    start: int = 0
    """A lower bound on the store's revision before the history began."""

    @classmethod
    def of(cls, present: Iterable[tuple[bytes, object]], *, counts: bool) -> StoreState:
        """Returns the state that holds the pre-existing entries, whose revisions and versions are unknown."""
        revision, version = (None, None) if counts else (0, 0)
        return cls(tuple(sorted((key, value, revision, version, revision) for key, value in present)), 0, counts)

    def find(self, key: bytes) -> Item | None:
        position = bisect_left(self.items, (key,))
        if position < len(self.items) and self.items[position][0] == key:
            return self.items[position]
        return None

    def keys(self, start: bytes, end: bytes) -> list[bytes]:
        return [key for key, *_ in self.items if key >= start and (not end or key < end)]

    def observed(self, key: bytes, answer: object) -> StoreState:
        """Returns the state after a read of `key` returned None, a value, or (value, revision, version)."""
        found = self.find(key)
        if found is None or answer is None:
            if found is not None or answer is not None:
                raise self._contradiction(answer)
            return self
        if not isinstance(answer, tuple):
            if found[1] != answer:
                raise Contradiction
            return self
        value, revision, version = answer
        return self._with_observed_entry(found, value, revision, version)

    def observed_range(self, start: bytes, end: bytes, limit: int, answer: tuple[tuple[object, ...], ...], total: int | None) -> StoreState:
        """Returns the state after a range read. A response with fewer items than requested is assumed to have been truncated by the
        response size limit.
        """
        low = bisect_left(self.items, (start,))
        high = bisect_left(self.items, (end,)) if end else len(self.items)
        count = max(0, high - low)
        wanted = min(limit, count) if limit else count
        is_full = total is not None and 0 < len(answer) <= wanted
        if (len(answer) != wanted and not is_full) or (total is not None and total != count):
            raise Contradiction
        store = self
        for (key, *fields), found in zip(answer, self.items[low:high]):
            if encoded(key) != found[0]:
                raise Contradiction
            store = store.observed(found[0], fields[0] if len(fields) == 1 else tuple(fields))
        return store

    def at_least(self, revision: int | None) -> StoreState:
        """Returns the state after a response reported the store's revision."""
        if revision is None or not self.counts:
            return self
        return self.closed(revision, revision - self.floor)

    def closed(self, revision: int, slack: int) -> StoreState:
        """Returns the state after learning the store's exact revision. The `slack` argument is the maximum amount by which the preceding
        unknown revisions can then exceed their lower bounds.
        """
        if slack < 0:
            raise Impossible
        if self._is_open():
            return StoreState(self.items, revision, True, (*self.ceilings, (self.floor, slack)), self.start).normalized()
        return self if revision == self.floor else StoreState(self.items, revision, True, self.ceilings, self.start)

    def _is_open(self) -> bool:
        """Returns True if some unknown revision has no upper bound yet."""
        end = self.ceilings[-1][0] if self.ceilings else None
        for _, _, put, _, made in self.items:
            for one in (put, made):
                if (one is None and end is None) or (one is not None and one < 0 and (end is None or -one > end)):
                    return True
        return False

    def normalized(self) -> StoreState:
        """Returns an equivalent, simplified state. An unknown revision that has only one possible value is replaced by that value, and
        unused entries of `ceilings` are removed.
        """
        if not self.ceilings:
            return self
        items = _renumbered(self.items, lambda least: least if self._slack(least) == 0 else -least)
        held = {one for item in items for one in (item[2], item[4])}
        live = {self._position(-one) for one in held if one is not None and one < 0} | ({0} if None in held else set())
        ceilings = tuple(one for position, one in enumerate(self.ceilings) if position in live)
        return StoreState(items, self.floor, True, ceilings, self.start)

    def _position(self, least: int) -> int:
        return bisect_left(self.ceilings, (least,))

    def _slack(self, least: int) -> int | None:
        """Returns the maximum amount by which an unknown revision can exceed its lower bound (`least`), or None if the revision has no
        upper bound.
        """
        position = self._position(least)
        return self.ceilings[position][1] if position < len(self.ceilings) else None

    def _span(self, held: Revision) -> tuple[int, int | None]:
        """Returns the lower and upper bounds of a revision."""
        if held is not None and held >= 0:
            return held, held
        least = self.start if held is None else -held
        slack = self._slack(least)
        return (1 if held is None else least), None if slack is None else least + slack

    def with_known_revision(self, key: bytes, place: int, revision: int) -> StoreState:
        """Returns the state after learning the exact modification or creation revision of a key.

        The `place` argument is the index of that field in `Item`. The revision must be within the field's current bounds.
        """
        found = self.find(key)
        assert found is not None and place in (2, 4), (self, key, place)
        held = found[place]
        assert isinstance(held, int | None), found
        if held is not None:
            return self._moved(-held, revision + held, is_known=True) if held < 0 else self
        store = self._moved(self.start, revision - self.start, is_known=False) if revision > self.start else self
        _, value, put, version, made = store.find(key) or found
        return store.with_item((key, value, revision if place == 2 else put, version, revision if place == 4 else made)).normalized()

    def _moved(self, least: int, by: int, *, is_known: bool) -> StoreState:
        """Returns a state in which some unknown revisions have higher lower bounds. Every bound at or above a threshold (`least`) is
        increased by the given amount (`by`).

        If `is_known` is True, the first of those revisions becomes exact.
        """
        position = self._position(least)
        is_open = position == len(self.ceilings)
        end, slack = (self.floor, 0) if is_open else self.ceilings[position]

        def change(one: int) -> int:
            return one + by if one == least and is_known else -(one + by) if least < one <= end else -one

        around = ((least, by),) * is_known + (() if is_open else ((end + by, slack - by),))
        ceilings = self.ceilings[:position] + around + self.ceilings[position + 1 :]
        start = self.start if is_known else self.start + by
        return StoreState(_renumbered(self.items, change), self.floor + by * is_open, True, ceilings, start).normalized()

    def compare(self, target: str, key: bytes, relation: str, operand: object) -> bool | None:
        """Evaluates a comparison. Returns None if the history does not determine the result."""
        found = self.find(key)
        if target == "value":
            if found is None or type(found[1]) is not type(operand):
                return relation == "!="
            return _RELATIONS[relation](found[1], operand)
        assert isinstance(operand, int), operand
        if found is None:
            return compare_missing(relation, operand)
        low, high = self._target_bounds(found, target)
        if low == high:
            return _RELATIONS[relation](low, operand)
        is_below, is_above = operand < low, high is not None and operand > high
        match relation:
            case "<":
                return True if is_above else False if operand <= low else None
            case ">":
                return True if is_below else False if operand == high or is_above else None
        return (relation == "!=") if is_below or is_above else None

    def _target_bounds(self, found: Item, target: str) -> tuple[int, int | None]:
        """Returns the lower and upper bounds of an item's version or revision."""
        held = found[_TARGET_INDEXES[target]]
        assert isinstance(held, int | None), found
        if not self.counts:
            return 1, None
        if target == "version":
            return (1, None) if held is None else (held, held)
        return self._span(held)

    def equal(self, target: str, key: bytes, operand: object) -> StoreState:
        """Returns the state after a response showed that an equality comparison succeeded. The `target` argument names the compared field,
        such as the key's version. This method is used when the state alone could not determine the result of the comparison.
        """
        assert isinstance(operand, int), operand
        return self if target == "version" or not self.counts else self.with_known_revision(key, _TARGET_INDEXES[target], operand)

    @staticmethod
    def decide(holds: bool | None, answer: bool | None, reason: str) -> bool:
        """Returns True if a condition held. The result is taken from the model's state (`holds`) or from the response (`answer`). Raises
        Undecided if both arguments are None, and Contradiction if they disagree.
        """
        if holds is None:
            if answer is None:
                raise Undecided(reason)
            return answer
        if answer is not None and answer != holds:
            raise Contradiction
        return holds

    def with_item(self, item: Item) -> StoreState:
        position = bisect_left(self.items, (item[0],))
        is_there = position < len(self.items) and self.items[position][0] == item[0]
        return StoreState(
            (*self.items[:position], item, *self.items[position + is_there :]), self.floor, self.counts, self.ceilings, self.start
        )

    def without(self, key: bytes) -> StoreState:
        return StoreState(tuple(item for item in self.items if item[0] != key), self.floor, self.counts, self.ceilings, self.start)

    def _contradiction(self, answer: object) -> Contradiction:
        """Returns the exception for a response that does not match the state. The exception is `Impossible` if the store has already
        reached the revision in the response.
        """
        return Impossible() if isinstance(answer, tuple) and answer[1] <= self.floor else Contradiction()

    def _with_observed_entry(self, found: Item, value: object, revision: int, version: int) -> StoreState:
        key, held, held_revision, held_version, _ = found
        low, high = self._span(held_revision)
        may_be = low <= revision and (high is None or revision <= high)
        if held != value or not may_be or (held_version is not None and held_version != version):
            raise self._contradiction((value, revision, version))
        if held_revision == revision and held_version is not None:
            return self
        store = self.with_known_revision(key, 2, revision)
        made = (store.find(key) or found)[4]
        return store.with_item((key, value, revision, version, revision if version == 1 else made)).normalized()


def compare_missing(relation: str, operand: object) -> bool:
    """Compares the version or a revision of a key that does not exist."""
    return _RELATIONS[relation](0, operand)


def _renumbered(items: tuple[Item, ...], change: Callable[[int], int]) -> tuple[Item, ...]:
    """Returns the items with their unknown revisions replaced. The given function (`change`) computes each new revision from the lower
    bound of the old revision.
    """

    def changed(revision: Revision) -> Revision:
        return change(-revision) if revision is not None and revision < 0 else revision

    return tuple((key, value, changed(put), version, changed(made)) for key, value, put, version, made in items)


class Write:
    """Applies the changes of one write operation to a `StoreState`. All of the changes share one revision."""

    def __init__(self, base: StoreState, revision: object) -> None:
        """Starts a write. `revision` is the revision in the response, or None."""
        self.store = self._base = base
        self._reported_revision = revision if isinstance(revision, int) else None
        self._has_begun = False
        self._touched: dict[bytes, bool] = {}
        """Maps each modified key to whether it existed before the write."""

    def put(self, key: bytes, value: object) -> None:
        self._begin(key)
        found = self.store.find(key)
        if not self.store.counts:
            self.store = self.store.with_item((key, value, 0, 0, 0))
            return
        revision = self._revision()
        version = 1 if found is None else None if found[3] is None else found[3] + 1
        self.store = self.store.with_item((key, value, revision, version, revision if found is None else found[4]))

    def delete(self, key: bytes) -> bool:
        """Deletes a key and returns True if it existed."""
        if self.store.find(key) is None:
            return False
        self._begin(key)
        self.store = self.store.without(key)
        return True

    def observe(self, read: Callable[[StoreState], StoreState]) -> None:
        """Applies a read that is part of this write's transaction.

        Once the transaction has changed a key, a mismatch raises `Contradiction` rather than `Impossible`. At that point the store's
        revision has been increased only tentatively, so the read could still succeed in another state.
        """
        try:
            self.store = read(self.store)
        except Impossible:
            raise Contradiction if self._has_begun else Impossible from None

    def _begin(self, key: bytes) -> None:
        """Records that a key is modified. The first modification also raises the store's minimum revision (`floor`) to this write's
        revision. If the write's revision is unknown, its lower bound is used instead.
        """
        store = self.store
        self._touched.setdefault(key, store.find(key) is not None)
        if self._has_begun or not store.counts:
            return
        self._has_begun = True
        if self._reported_revision is None:
            self.store = StoreState(store.items, store.floor + 1, True, store.ceilings, store.start)
        elif self._reported_revision > store.floor:
            self.store = store.closed(self._reported_revision, self._reported_revision - store.floor - 1)

    def _revision(self) -> int:
        """Returns the revision of this write, if the response or a read in the same transaction revealed it. Otherwise returns the lower
        bound of the revision as a negative number.
        """
        floor = self.store.floor
        is_known = self._reported_revision is not None or any(
            (found := self.store.find(key)) is not None and found[2] == floor for key in self._touched
        )
        return floor if is_known else -floor

    def delete_range(self, start: bytes, end: bytes, limit: int) -> int:
        """Deletes at most `limit` keys, or all keys in the range if `limit` is 0, and returns the number deleted."""
        keys = self.store.keys(start, end)
        keys = keys[:limit] if limit else keys
        for key in keys:
            self.delete(key)
        return len(keys)

    def done(self) -> StoreState:
        """Returns the state after the write. Raises Contradiction if the write cannot have the revision in the response."""
        store = self.store
        if not any(was or store.find(key) is not None for key, was in self._touched.items()):
            # The write has no net effect and uses no revision, so the store's revision may be below the one that `_begin` reserved.
            return (self._base if self._has_begun else store).at_least(self._reported_revision)
        if store.counts and self._reported_revision is not None and self._reported_revision <= self._base.floor:
            raise Impossible
        return store.normalized()


def encoded(key: object) -> bytes:
    """Encodes a key as bytes, which is how the service stores and orders keys."""
    assert isinstance(key, str | bytes), key
    return key.encode("utf-8", "surrogatepass") if isinstance(key, str) else key
