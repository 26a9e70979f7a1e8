"""Checks that watches deliver every change in their range from a start revision onward, in order, exactly once, and with no silent gap.

Each subscription of a watcher is one `watch` operation:

- The argument is (watcher, selector, from_revision). A subscription resumes the previous subscription with the same `watcher`. The selector
  is ("key", key), ("prefix", prefix) or ("range", start, end), where an empty end means unbounded.
- The result is (first, upto, events, compacted). `first` is the first revision that the subscription covers. `upto` is the revision up to
  which everything was delivered, and an interrupted subscription guarantees nothing beyond that revision. Each event is (revision, "put" or
  "delete", key, value or None). `compacted` is the compaction revision if compaction ended the subscription, and otherwise None.

The history also contains the key-value operations of the `changes` module. In the history's metadata (`History.facts`), `other_writers` is
true if keys were also changed by an unrecorded client or by lease expiry. In that case, an event need not match a recorded write.

A watcher must receive every acknowledged change and every change that another watcher received, provided that the change is within the
watcher's key range and the revisions that its subscriptions cover. A gap is allowed if the watcher is notified of it. A silent gap is an
error.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from quorate.cluster.kv_api.commands import prefix, single
from quorate.testkit.checkers.changes import (
    Access,
    Bounds,
    Change,
    Key,
    accesses,
    as_bounds,
    as_integer,
    as_key,
    as_tuple,
    encoded,
    within,
)
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation, Outcome
from quorate.testkit.checkers.verdict import Budget, BudgetMeter, Finding, OutOfBudget, Validity, Verdict, limit_findings

MODEL = "watch"
FORM = "(watcher, selector, from_revision) -> (first, upto, events, compacted)"


class WatchEvent(NamedTuple):
    """A watch event, together with the subscription that delivered it."""

    revision: int
    change: Change
    operation: Operation


@dataclass(slots=True)
class Subscription:
    operation: Operation
    first: int
    upto: int
    events: list[WatchEvent]
    compacted: int | None


@dataclass(slots=True)
class Watcher:
    name: object
    ranges: list[Bounds]
    subscriptions: list[Subscription] = field(default_factory=list)
    received: dict[tuple[int, Key], WatchEvent] = field(default_factory=dict)
    """The received events, keyed by (revision, key). `_WatchCheck.order` populates this dictionary."""


def check_watches(history: History, budget: Budget) -> Verdict:
    """Checks a watch history. Raises BadHistory if an operation is malformed."""
    meter = BudgetMeter(budget)
    check = _WatchCheck(history)
    findings: list[Finding] = []
    exhausted = ""
    try:
        for watcher in check.watchers:
            meter.check("checking each watcher")
            findings += check.order(watcher)
        for watcher in check.watchers:
            meter.check("comparing each watcher with the writes")
            findings += check.sources(watcher)
        check.collect()
        for watcher in check.watchers:
            meter.check("searching for missing events", len(check.known))
            findings += check.missing(watcher)
    except OutOfBudget as error:
        exhausted = str(error)
    facts: dict[str, int | float | str] = {
        "watchers": len(check.watchers),
        "pieces": sum(len(watcher.subscriptions) for watcher in check.watchers),
        "events": sum(len(subscription.events) for watcher in check.watchers for subscription in watcher.subscriptions),
        "acknowledged writes": len(check.acknowledged),
        "seconds": meter.seconds,
    }
    if findings:
        names = ", ".join(dict.fromkeys(finding.name for finding in findings))
        more = f" The check was incomplete: {exhausted}." if exhausted else ""
        return Verdict(MODEL, Validity.INVALID, f"Watch guarantees were violated: {names}.{more}", limit_findings(findings), facts)
    if exhausted:
        return Verdict(MODEL, Validity.UNKNOWN, f"Inconclusive: {exhausted}.", (), facts)
    return Verdict(
        MODEL,
        Validity.VALID,
        "Every watcher received every change in its range, in order and exactly once, or was notified of a gap.",
        (),
        facts,
    )


class _WatchCheck:
    def __init__(self, history: History) -> None:
        self._others = history.flag("other_writers")
        self.watchers = watchers(history)
        self.acknowledged: dict[int, Access] = {}
        self._writes: dict[Change, list[Access]] = {}
        """The operations that requested each change, regardless of their outcome."""
        self._deleting: list[Access] = []
        self._unexplained: set[tuple[int, Key]] = set()
        self._first: dict[object, Operation] = {}
        """The first attempt of each command. It is needed because a retry can acknowledge a write that happened before the retry was
        invoked.
        """
        for access in accesses(history, others=("watch",)):
            self._first.setdefault(access.command, access.operation)
            if access.operation.outcome is Outcome.OK and access.wrote and access.revision:
                self.acknowledged.setdefault(access.revision, access)
            for change in access.changes:
                self._writes.setdefault(change, []).append(access)
            if access.deleted_ranges:
                self._deleting.append(access)
        self.known: list[tuple[int, Change, Operation]] = []
        """The changes that definitely happened because they were acknowledged or delivered to a watcher, sorted by revision."""
        self._sequence: dict[int, tuple[list[Key], Operation]] = {}
        """The keys that changed in each revision, in the order in which the first watcher received their events."""

    # Checks of a single watcher

    def order(self, watcher: Watcher) -> Iterator[Finding]:
        last: WatchEvent | None = None
        previous: Subscription | None = None
        for subscription in watcher.subscriptions:
            if previous is not None and previous.compacted is None and subscription.first > previous.upto + 1:
                before = f"had received everything up to revision {previous.upto}"
                message = f"watcher {watcher.name!r} {before} and resumed at {subscription.first}, but no gap was reported."
                yield Finding("gap", message, operations=(previous.operation, subscription.operation))
            for received in subscription.events:
                revision, change, operation = received
                what = f"watcher {watcher.name!r} received {_describe(received)}"
                if (twin := watcher.received.get((revision, change.key))) is not None:
                    yield Finding(
                        "duplicate event", f"{what} twice.", change.key, tuple({id(o): o for o in (twin.operation, operation)}.values())
                    )
                    continue
                if last is not None and revision < last.revision:
                    yield Finding("out of order", f"{what} after revision {last.revision}.", change.key, (operation,))
                if revision < subscription.first:
                    yield Finding(
                        "outside the watch", f"{what}, but its watch starts at revision {subscription.first}.", change.key, (operation,)
                    )
                if not within(change.key, watcher.ranges):
                    yield Finding("outside the watch", f"{what}, but it does not watch that key.", change.key, (operation,))
                watcher.received[revision, change.key] = last = received
            previous = subscription

    # Checks against the writes

    def sources(self, watcher: Watcher) -> Iterator[Finding]:
        """Checks that every received event was caused by a write. If an event fails this check, other watchers are not required to receive
        it.
        """
        for received in watcher.received.values():
            for finding in self._source(received, f"watcher {watcher.name!r} received {_describe(received)}"):
                self._unexplained.add((received.revision, received.change.key))
                yield finding

    def _source(self, received: WatchEvent, what: str) -> Iterator[Finding]:
        revision, change, operation = received
        author = self.acknowledged.get(revision)
        if author is not None:
            at = f"revision {revision} is process {author.operation.process}'s {author.operation.function}"
            if change not in author.changes and not (change.kind == "delete" and within(change.key, author.deleted_ranges)):
                yield Finding(
                    "wrong event", f"{what}, but {at}, which did not make that change.", change.key, (author.operation, operation)
                )
            elif _is_after(self._first[author.command], operation):
                yield Finding(
                    "event before its write", f"{what}, but {at}, which was invoked only later.", change.key, (operation, author.operation)
                )
        elif not self._others:
            yield from self._unacknowledged(received, what)

    def _unacknowledged(self, received: WatchEvent, what: str) -> Iterator[Finding]:
        _, change, operation = received
        requests = list(self._writes.get(change, ()))
        if change.kind == "delete":
            requests += [access for access in self._deleting if within(change.key, access.deleted_ranges)]
        possible = [access.operation for access in requests if access.operation.outcome is not Outcome.FAILED and not access.revision]
        failed = [access.operation for access in requests if access.operation.outcome is Outcome.FAILED]
        if not possible and failed:
            yield Finding("event of a failed write", f"{what}, but the write had failed.", change.key, (failed[0], operation))
        elif not possible:
            yield Finding("phantom event", f"{what}, but no operation made that change at that revision.", change.key, (operation,))
        elif all(_is_after(author, operation) for author in possible):
            yield Finding(
                "event before its write", f"{what}, but that change was requested only later.", change.key, (operation, possible[0])
            )

    # Checks across watchers

    def collect(self) -> None:
        """Collects all changes that are known to have happened."""
        known: dict[tuple[int, Key], tuple[int, Change, Operation]] = {}
        for revision, access in self.acknowledged.items():
            for change in access.changes:
                known[revision, change.key] = revision, change, access.operation
        for watcher in self.watchers:
            for place, received in watcher.received.items():
                if place not in self._unexplained:
                    known.setdefault(place, received)
        self.known = sorted(known.values(), key=lambda one: one[0])

    def missing(self, watcher: Watcher) -> Iterator[Finding]:
        for subscription in watcher.subscriptions:
            begin = bisect_left(self.known, subscription.first, key=lambda one: one[0])
            end = bisect_right(self.known, subscription.upto, key=lambda one: one[0])
            for revision, change, operation in self.known[begin:end]:
                if not within(change.key, watcher.ranges):
                    continue
                received = watcher.received.get((revision, change.key))
                if received is None:
                    known = "which another watcher received" if operation.function == "watch" else "which was acknowledged"
                    what = f"{_describe(WatchEvent(revision, change, operation))}, {known}"
                    message = f"watcher {watcher.name!r} was up to date at revision {subscription.upto}, but missed {what}."
                    yield Finding("missing event", message, change.key, (operation, subscription.operation))
                elif received.change != change and operation.function == "watch":
                    other = _describe(WatchEvent(revision, change, operation))
                    message = f"watcher {watcher.name!r} received {_describe(received)}, but another watcher received {other}."
                    yield Finding("disagreement", message, change.key, (operation, received.operation))
        yield from self._sequences(watcher)

    def _sequences(self, watcher: Watcher) -> Iterator[Finding]:
        """Checks that all watchers receive the changes of one revision in the same order."""
        by_revision: dict[int, list[Key]] = {}
        for revision, key in watcher.received:
            by_revision.setdefault(revision, []).append(key)
        for revision, keys in by_revision.items():
            if len(keys) < 2:
                continue
            operation = watcher.received[revision, keys[0]].operation
            first, other = self._sequence.setdefault(revision, (keys, operation))
            one, two = [key for key in first if key in keys], [key for key in keys if key in first]
            if one != two:
                message = (
                    f"watcher {watcher.name!r} received the changes of revision {revision} in the order {two}, but another watcher "
                    f"received {one}."
                )
                yield Finding("out of order", message, None, (other, operation))


def _is_after(author: Operation, witness: Operation) -> bool:
    return witness.returned is not None and author.called > witness.returned


def _describe(received: WatchEvent) -> str:
    kind, key, value = received.change
    what = f"{kind} {key!r} = {value!r}" if kind == "put" else f"{kind} {key!r}"
    return f"revision {received.revision} ({what})"


def watchers(history: History) -> list[Watcher]:
    """Returns all watchers of a history with their subscriptions in chronological order. Unsuccessful subscriptions are skipped."""
    found: dict[object, Watcher] = {}
    for operation in history.operations:
        if operation.function != "watch":
            continue
        try:
            name, selector, _ = as_tuple(operation.argument, 3)
            ranges = [_bounds(as_tuple(selector))]
            subscription = _subscription(operation) if operation.outcome is Outcome.OK else None
        except TypeError, ValueError, IndexError:
            raise BadHistory(
                history.source, operation.line, f"cannot parse {operation!r:.200}: a `watch` operation must have the form {FORM}"
            ) from None
        watcher = found.setdefault(name, Watcher(name, ranges))
        if watcher.ranges != ranges:
            raise BadHistory(
                history.source,
                operation.line,
                f"watcher {name!r} resumes with a different selector, {selector!r}; all subscriptions of a watcher must watch the "
                "same keys",
            )
        if subscription is None:
            continue
        if watcher.subscriptions and operation.called < (watcher.subscriptions[-1].operation.returned or 0):
            raise BadHistory(history.source, operation.line, f"watcher {name!r} resumes before its previous subscription has ended")
        watcher.subscriptions.append(subscription)
    return list(found.values())


def _bounds(selector: tuple[object, ...]) -> Bounds:
    match selector:
        case ("key", str() | bytes() as key):
            return single(encoded(key))
        case ("prefix", str() | bytes() as beginning):
            return prefix(encoded(beginning))
        case ("range", str() | bytes() as start, str() | bytes() as end):
            return as_bounds(start, end)
    raise ValueError(f'a selector must be ("key", key), ("prefix", prefix) or ("range", start, end), got {selector!r:.100}')


def _subscription(operation: Operation) -> Subscription:
    first, upto, events, compacted = as_tuple(operation.result, 4)
    received = []
    for event in as_tuple(events):
        revision, kind, key, value = as_tuple(event, 4)
        if kind not in ("put", "delete"):
            raise ValueError(f'the kind of an event must be "put" or "delete", got {kind!r:.100}')
        received.append(WatchEvent(as_integer(revision), Change(str(kind), as_key(key), value), operation))
    return Subscription(operation, as_integer(first), as_integer(upto), received, None if compacted is None else as_integer(compacted))
