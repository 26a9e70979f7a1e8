"""Checks session guarantees: a write takes effect once no matter how often it is sent, and a session never goes back to an older state.

The supported operations are the key-value operations of the `changes` module and the watch subscriptions of the `watches` module. By
default, each process is a separate session. A `write` operation assigns its process to the session named in its argument.

The history's metadata (`History.facts`) can have these entries:

- `sessions` groups the processes that belong to one client, as ((process, session), ...).
- `initial` holds the pre-existing entries, as ((key, value), ...). These values are exempt from the check for duplicate writes.
- `other_writers` is true if an unrecorded client wrote keys before or during the run. In that case, neither duplicate writes nor missing
  keys are checked.

The following properties are checked:

- Exactly-once semantics. Each revision at which a key was set to a value counts as one effect. Responses, reads and watches together never
  show more effects than there are commands that could have set that value. An acknowledged command takes effect at the revision in its
  response, every retry returns that same revision, and every state from that revision onward reflects the write.
- Read your writes, monotonic reads, monotonic writes, and writes follow reads (Terry et al., 1994). The revision of each operation is
  compared with all responses that its session had received when the operation was invoked.
"""

from bisect import bisect_right, insort
from collections.abc import Hashable, Iterator
from dataclasses import dataclass, field

from quorate.testkit.checkers.changes import Access, Change, Key, accesses, as_key, as_tuple, within
from quorate.testkit.checkers.histories.history import BadHistory, History, Operation, Outcome
from quorate.testkit.checkers.verdict import Budget, BudgetMeter, Finding, OutOfBudget, Validity, Verdict, limit_findings
from quorate.testkit.checkers.watches import watchers

MODEL = "session"


def check_sessions(history: History, budget: Budget) -> Verdict:
    """Checks a session history. Raises BadHistory for a malformed operation, or if two different commands share a (session, sequence)."""
    meter = BudgetMeter(budget)
    found = list(accesses(history, others=("watch",)))
    try:
        sessions = _sessions(history, found)
    except TypeError, ValueError, IndexError:
        given = history.facts.get("sessions")
        problem = f"facts.sessions in the header of a session history must be ((process, session), ...), got {given!r:.100}"
        raise BadHistory(history.source, 1, problem) from None
    try:
        before = {Change("put", as_key(key), value) for key, value in map(as_tuple, as_tuple(history.facts.get("initial") or ()))}
    except TypeError, ValueError, IndexError:
        given = history.facts.get("initial")
        problem = f"facts.initial in the header of a session history must be ((key, value), ...), got {given!r:.100}"
        raise BadHistory(history.source, 1, problem) from None
    has_others = history.flag("other_writers")
    findings: list[Finding] = []
    exhausted = ""
    try:
        findings += _check_responses(history, found)
        if not has_others:
            meter.check("counting the effects of each write")
            findings += _check_effects(history, found, before)
        meter.check("searching for lost writes")
        deleters = _Deleters(found, has_others)
        findings += _LostWrites(found, deleters).findings(meter)
        first_calls: dict[object, int] = {}
        for access in found:
            first_calls.setdefault(access.command, access.operation.called)
        for name, members in sessions.items():
            meter.check("checking each session")
            findings += _Session(name, deleters, first_calls).findings(members)
    except OutOfBudget as error:
        exhausted = str(error)
    facts: dict[str, int | float | str] = {"operations": len(history.operations), "sessions": len(sessions), "seconds": meter.seconds}
    if findings:
        names = ", ".join(dict.fromkeys(finding.name for finding in findings))
        more = f" The check was incomplete: {exhausted}." if exhausted else ""
        return Verdict(MODEL, Validity.INVALID, f"Session guarantees were violated: {names}.{more}", limit_findings(findings), facts)
    if exhausted:
        return Verdict(MODEL, Validity.UNKNOWN, f"Inconclusive: {exhausted}.", (), facts)
    return Verdict(MODEL, Validity.VALID, "No write was lost or applied twice, and no session went back in time.", (), facts)


def _sessions(history: History, found: list[Access]) -> dict[Hashable, list[Access]]:
    """Returns the successful operations of each session, in invocation order."""
    joined: dict[object, object] = {}
    for pair in as_tuple(history.facts.get("sessions", ())):
        process, session = as_tuple(pair, 2)
        joined[process] = session
    sessions: dict[Hashable, list[Access]] = {}
    for access in found:
        if access.operation.function == "write":
            joined.setdefault(access.operation.process, as_tuple(access.operation.argument)[0])
    for access in found:
        operation = access.operation
        if operation.outcome is Outcome.OK:
            name = joined.get(operation.process, f"process {operation.process}")
            sessions.setdefault(name, []).append(access)
    return sessions


# Exactly-once semantics


def _check_responses(history: History, found: list[Access]) -> Iterator[Finding]:
    """Checks that retries receive the same response and that no two commands receive the same revision."""
    named: dict[object, Access] = {}
    answered: dict[object, Access] = {}
    made: dict[int, Access] = {}
    for access in found:
        operation, command = access.operation, access.command
        if operation.function == "write":
            first = named.setdefault(command, access)
            if first.changes != access.changes:
                problem = (
                    f"{command!r} already identifies a different command on line {first.operation.line}: {first.changes} versus "
                    f"{access.changes}"
                )
                raise BadHistory(history.source, operation.line, problem)
        if operation.outcome is not Outcome.OK or not access.wrote or not access.revision:
            continue
        before = answered.setdefault(command, access)
        if before.revision != access.revision:
            message = f"{_describe(access)} returned revision {before.revision}, but its retry returned {access.revision}."
            yield Finding("retry answered differently", message, operation.key, (before.operation, operation))
        other = made.setdefault(access.revision, access)
        if other.command != command:
            message = f"{_describe(other)} and {_describe(access)} both returned revision {access.revision}."
            yield Finding("one revision, two writes", message, operation.key, (other.operation, operation))


def _check_effects(history: History, found: list[Access], before: set[Change]) -> Iterator[Finding]:
    """Checks that no value was written more often than the recorded commands can account for. Values that existed before the history began
    (`before`) are exempt.
    """
    seen: dict[Change, dict[int, Operation]] = {}
    commands: dict[Change, dict[object, Operation]] = {}
    failed: dict[Change, Operation] = {}
    for access in found:
        operation = access.operation
        for change in access.changes:
            if operation.outcome is Outcome.FAILED:
                failed.setdefault(change, operation)
                continue
            commands.setdefault(change, {}).setdefault(access.command, operation)
            if access.revision and change.kind == "put":
                seen.setdefault(change, {}).setdefault(access.revision, operation)
        for key, revision, value in access.observations:
            if revision:
                seen.setdefault(Change("put", key, value), {}).setdefault(revision, operation)
    for watcher in watchers(history):
        for subscription in watcher.subscriptions:
            for revision, change, operation in subscription.events:
                if change.kind == "put":
                    seen.setdefault(change, {}).setdefault(revision, operation)
    for change, revisions in seen.items():
        if change in before:
            continue
        authors = commands.get(change, {})
        operations = (*authors.values(), *revisions.values())
        what = (
            f"{change.key!r} was set to {change.value!r} at revision{'s' * (len(revisions) > 1)} {', '.join(map(str, sorted(revisions)))}"
        )
        if authors and len(revisions) > len(authors):
            message = f"{what}, but only {len(authors)} command{'s' * (len(authors) > 1)} could have done so."
            yield Finding("applied twice", message, change.key, tuple({operation.called: operation for operation in operations}.values()))
        elif not authors and change in failed:
            yield Finding("failed write applied", f"{what}, but the write had failed.", change.key, (failed[change], *operations))
        elif not authors:
            yield Finding("phantom write", f"{what}, but no operation wrote that value.", change.key, operations)


class _LostWrites:
    """Finds lost writes. An acknowledged write is lost if a read at the same or a later revision does not reflect it."""

    def __init__(self, found: list[Access], deleters: _Deleters) -> None:
        self._found = found
        self._deleters = deleters
        self._written: dict[Key, list[tuple[int, int]]] = {}
        """The acknowledged changes of each key, as sorted (revision, index in `found`) pairs."""
        for place, access in enumerate(found):
            if access.operation.outcome is Outcome.OK and access.revision:
                for change in access.changes:
                    insort(self._written.setdefault(change.key, []), (access.revision, place))

    def findings(self, meter: BudgetMeter) -> Iterator[Finding]:
        for access in self._found:
            if not access.revision or access.wrote:
                continue  # A transaction's reads precede its own writes.
            meter.check("searching for lost writes")
            shown = {observation.key: observation.revision for observation in access.observations}
            for key in [key for key in self._written if within(key, access.read_ranges)] if access.read_ranges else shown:
                yield from self._missing(access, key, shown.get(key, 0))

    def _missing(self, access: Access, key: Key, shown: int) -> Iterator[Finding]:
        written = self._written.get(key, [])
        place = bisect_right(written, (access.revision, len(self._found))) - 1
        if place < 0 or written[place][0] <= shown:
            return
        revision, author = written[place][0], self._found[written[place][1]]
        if shown == 0 and (author.may_delete(key) or self._deleters.may_have_deleted(key, revision, access)):
            return
        what = f"at revision {shown}" if shown else "absent"
        message = f"process {access.operation.process} read revision {access.revision} of the store and found {key!r} {what}"
        yield Finding(
            "lost write", f"{message}, but {_describe(author)} had revision {revision}.", key, (author.operation, access.operation)
        )


# Session ordering


class _Deleters:
    """An index of the operations that might have deleted keys."""

    def __init__(self, found: list[Access], others: bool) -> None:
        self._others = others
        self._deleting = [access for access in found if access.operation.outcome is not Outcome.FAILED and access.wrote]
        self._deleting = [access for access in self._deleting if access.deleted_ranges or any(c.kind == "delete" for c in access.changes)]

    def may_have_deleted(self, key: Key, since: int, seen: Access) -> bool:
        """Returns True if the key might have been deleted between a revision (`since`) and a read (`seen`).

        A deletion counts only if it was invoked before the read returned and its revision is not later than the read's revision.
        """
        return self._others or any(
            access.may_delete(key)
            and not 0 < access.revision <= since
            and (not seen.revision or access.revision <= seen.revision)
            and access.operation.called < (seen.operation.returned or 0)
            for access in self._deleting
        )


@dataclass(frozen=True, slots=True)
class _Progress:
    """A session's progress: the highest revision that the session has reached, and the operation that reached it."""

    revision: int = 0
    access: Access | None = None


@dataclass(slots=True)
class _Session:
    name: Hashable
    deleters: _Deleters
    first_calls: dict[object, int]
    """The position in the history of each command's first invocation. It is needed because a retry returns the revision of the first
    attempt.
    """
    store: _Progress = _Progress()
    """The highest revision of the whole store that the session has seen."""
    keys: dict[Key, _Progress] = field(default_factory=dict)
    """The highest revision of each key that the session has seen."""

    def findings(self, members: list[Access]) -> Iterator[Finding]:
        waiting = sorted(members, key=lambda access: access.operation.returned or 0)
        absorbed = 0
        for access in members:
            while absorbed < len(waiting) and (waiting[absorbed].operation.returned or 0) < access.operation.called:
                self._advance(waiting[absorbed])
                absorbed += 1
            yield from self._compare(access)

    def _advance(self, access: Access) -> None:
        reached = max((access.revision, *(observation.revision for observation in access.observations)))
        if reached > self.store.revision:
            self.store = _Progress(reached, access)
        marks = [(change.key, access.revision) for change in access.changes]
        marks += [(observation.key, observation.revision) for observation in access.observations]
        for key, revision in marks:
            if revision > self.keys.get(key, _Progress()).revision:
                self.keys[key] = _Progress(revision, access)

    def _compare(self, access: Access) -> Iterator[Finding]:
        if access.revision and self.store.access is not None:
            is_first = self.first_calls[access.command] == access.operation.called
            if access.wrote and is_first and access.revision <= self.store.revision:
                name = "monotonic writes" if self.store.access.wrote else "writes follow reads"
                yield self._regression(name, access, self.store, None, f"{_describe(access)} had revision {access.revision}")
            elif not access.wrote and access.revision < self.store.revision:
                what = f"{_describe(access)} was served from revision {access.revision}"
                yield self._regression(self._reading(self.store), access, self.store, None, what)
        shown = {observation.key: observation.revision for observation in access.observations}
        if access.read_ranges:
            shown |= {key: 0 for key in self.keys if key not in shown and within(key, access.read_ranges)}
        for key, revision in shown.items():
            mark = self.keys.get(key, _Progress())
            if revision >= mark.revision or (not revision and self._may_be_gone(key, mark, access)):
                continue
            what = f"{_describe(access)} saw {key!r} " + (f"at revision {revision}" if revision else "absent")
            yield self._regression(self._reading(mark), access, mark, key, what)

    def _may_be_gone(self, key: Key, mark: _Progress, access: Access) -> bool:
        own = mark.access is not None and mark.access.revision == mark.revision and mark.access.may_delete(key)
        return own or self.deleters.may_have_deleted(key, mark.revision, access)

    def _reading(self, mark: _Progress) -> str:
        return "read your writes" if mark.access is not None and mark.access.wrote else "monotonic reads"

    def _regression(self, name: str, access: Access, mark: _Progress, key: Key | None, what: str) -> Finding:
        assert mark.access is not None, mark
        before = f"{_describe(mark.access)}, which returned earlier in the same session ({self.name}), had revision {mark.revision}"
        return Finding(name, f"{what}, but {before}.", key, (mark.access.operation, access.operation))


def _describe(access: Access) -> str:
    operation = access.operation
    key = "" if operation.key is None else f" of {operation.key!r}"
    name = " as {!r}/{!r}".format(*as_tuple(operation.argument)[:2]) if operation.function == "write" else ""
    return f"process {operation.process}'s {operation.function}{key}{name}"
