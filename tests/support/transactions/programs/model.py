"""The model: which effects must exist, and which must not, given what the program has observed.

The model predicts neither a schedule nor an outcome. It takes the calls that returned or raised and the reported outcomes as given, and
requires that the world agrees with them. progress.py adds that nothing fails without a reason.
"""

from collections.abc import Iterator, Mapping
from itertools import permutations, product

from tests.support.transactions.programs.history import NEVER, History, Rule, Violation
from tests.support.transactions.programs.journal import Evidence, What
from tests.support.transactions.programs.progress import needless_failures
from tests.support.transactions.programs.syntax import BAD_SQL, CONCURRENT, FAULTS, STRAY_WRITES, Kind, Node

EFFECTS = (
    *(Kind.INSERT, Kind.ADD, Kind.UPDATE, Kind.OUTBOX, Kind.INBOX, Kind.KEY, Kind.SEND, Kind.ACK),
    *(*STRAY_WRITES, Kind.ALLOWED_WRITE, Kind.UNAWAITED, Kind.TCC, Kind.STEP),
)
DECISIONS = {"committed": True, "rolled back": False, "rolling back": False}


def judge(program: Node, evidence: Evidence) -> list[Violation]:
    history = History(program, evidence)
    blocks = list(filter(history.is_outermost, history.nodes))
    # If nobody has learned a transaction's outcome, its effects must fit one of the two.
    possible = product(*(sorted(_decisions(history, block)) or (False, True) for block in blocks))
    return [
        *_wrong_outcomes(history),
        *min((list(_wrong_effects(history, dict(zip(blocks, each)))) for each in possible), key=len),
        *_overtaken_steps(history),
        *_wrong_order(history),
        *_unflushed_sessions(history),
        *_lost_errors(history),
        *_early_releases(history),
        *needless_failures(history),
        *(Violation(Rule.LEFTOVER, each.partition(":")[0], each) for each in evidence.leftovers),
    ]


# Outcomes


def _reports(history: History, block: Node) -> tuple[str, str]:
    return history.detail(block, What.REPORTED), history.evidence.outcomes[history.gid(block)]


def _decisions(history: History, block: Node) -> set[bool]:
    """Returns what each witness says about whether the transaction has committed."""
    decisions = {DECISIONS[each] for each in _reports(history, block) if each in DECISIONS}
    if history.has_returned(block):
        decisions.add(True)
    is_incomplete = history.detail(block, What.BODY_ENDED) or history.time(block, What.BODY_ENDED) == NEVER
    if is_incomplete or history.error(block).startswith(("RolledBack", "RollingBack")):
        decisions.add(False)
    return decisions


def _wrong_outcomes(history: History) -> Iterator[Violation]:
    for block in filter(history.gid, history.nodes):
        outer, started = history.transaction(block), history.time(block, What.BODY_STARTED)
        if not history.is_outermost(block):
            continue
        if outer is not None and started < history.time(outer, What.BODY_ENDED):
            yield Violation(Rule.NESTING, "nested", f"{block} has not joined {outer}")
        if any(history.gid(each) == history.gid(block) for each in history.ancestors(block)):
            yield Violation(Rule.NESTING, "detached", f"{block} has joined the transaction that it is detached from")
        first, final = _reports(history, block)
        is_needlessly_open = first == "undecided" and history.fault_time(Kind.OUTAGE) == NEVER
        if len(_decisions(history, block)) > 1 or first == "mixed" or final in ("mixed", "undecided", "rolling back") or is_needlessly_open:
            yield Violation(Rule.OUTCOME, f"{first or 'nothing'}, then {final}", f"{block} ended with {history.error(block) or 'no error'}")
    for action in history.of_kind(Kind.STEP, Kind.TCC):
        block = history.transaction(action)
        is_reported_undone = history.has_returned(action) and history.detail(block, What.REPORTED) == "rolled back"
        if is_reported_undone and history.time(block, What.REPORTED) < history.time(action, What.COMPENSATED) < NEVER:
            yield Violation(Rule.OUTCOME, "rolled back too early", f"{action} had not been compensated")


# Effects


def _wrong_effects(history: History, has_committed: Mapping[Node, bool]) -> Iterator[Violation]:
    for node in history.of_kind(*EFFECTS):
        count, confirmed_count = _counts(history, node)
        scopes = _deciding_scopes(history, node)
        if count > 1:
            yield Violation(Rule.REPEATED, node.kind, f"{node} took effect {count} times")
        elif count and (violation := _reason_to_be_absent(history, node, scopes, has_committed)):
            yield violation
        elif not count and _is_promised(history, node, scopes, has_committed):
            yield Violation(Rule.LOST, node.kind, f"{node} has no effect")
        elif node.kind in (Kind.STEP, Kind.TCC) and count != confirmed_count:
            yield Violation(Rule.CONFIRMATION, node.kind, f"{node} has {count} effects and {confirmed_count} confirmations")


def _counts(history: History, node: Node) -> tuple[int, int]:
    """Returns how often the effect exists in the end, and how often it was confirmed. The airline ignores repeated requests."""
    if node.kind is not Kind.STEP:
        return history.evidence.visible.count(node.id), history.evidence.confirmed.count(node.id)
    booked, compensated = (max(history.times(node, what), default=-1) for what in (What.BOOKED, What.COMPENSATED))
    return int(booked > compensated), int(history.time(node, What.CONFIRMED) < NEVER)


def _deciding_scopes(history: History, node: Node) -> list[Node]:
    """Returns the scopes whose failure removes the effect. The manual names two effects that a rollback does not undo."""
    scopes = history.scopes(node)
    if node.kind is Kind.ALLOWED_WRITE or (node.kind in STRAY_WRITES and history.running_attempt(node)):
        return []
    return scopes


def _reason_to_be_absent(history: History, node: Node, scopes: list[Node], has_committed: Mapping[Node, bool]) -> Violation | None:
    for scope in scopes:
        if has_committed.get(scope) is False:
            is_late = history.time(scope, What.BODY_ENDED) < history.time(node, What.STARTED)
            return Violation(Rule.SURVIVES_ROLLBACK, "late " * is_late + node.kind, f"{node} remains, although {scope} rolled back")
    for scope in scopes:
        if scope not in has_committed and _has_dropped(history, scope, node):
            return Violation(Rule.SURVIVES_CHILD, f"{node.kind} in {scope.kind}", f"{node} remains, although {scope} failed")
    if "(definite)" in history.error(node) or history.detail(node, What.BODY_ENDED):
        return Violation(Rule.SURVIVES_REFUSAL, node.kind, f"{node} remains after {history.error(node)}")
    return None


def _has_dropped(history: History, scope: Node, node: Node) -> bool:
    if scope.kind is Kind.CALL:
        block = history.transaction(scope)
        if block is not None and history.has_returned(block) and history.time(block, What.ENDED) < history.time(scope, What.STARTED):
            return False  # After the commit, a request is an ordinary one, whose failure undoes nothing.
        # A caller that stops waiting learns nothing. A task that outlives the request is no part of the service's vote.
        has_failed = history.detail(scope, What.BODY_ENDED) or "(definite)" in history.error(scope)
        return bool(has_failed) and history.time(node, What.ENDED) < history.time(scope, What.BODY_ENDED)
    return history.failure_time(scope) < NEVER


def _is_promised(history: History, node: Node, scopes: list[Node], has_committed: Mapping[Node, bool]) -> bool:
    if node.kind is Kind.ACK and history.fault_time(*FAULTS) < NEVER:
        return False  # Delivery is at least once.
    if node.kind is Kind.UNAWAITED and any(history.time(each, What.BODY_ENDED) < history.time(node, What.STARTED) for each in scopes):
        return False  # Nothing is left to fail.
    if node.kind is Kind.UPDATE and node.target not in history.evidence.visible:
        return False
    return history.has_returned(node) and all(has_committed.get(each, history.has_returned(each)) for each in scopes)


def _lost_errors(history: History) -> Iterator[Violation]:
    for node in filter(history.has_returned, history.of_kind(*BAD_SQL, Kind.MISTYPED_VALUE)):
        yield Violation(Rule.LOST, f"error of {node.kind}", f"{node} has returned, although it is invalid")


def _early_releases(history: History) -> Iterator[Violation]:
    """Requires that the next holder of a lock sees exactly those rows that were written under it and remain."""
    if history.fault_time(Kind.OUTAGE, Kind.CRASH) < NEVER:
        return  # The lock expires. Only a fencing token protects the rows then.
    for lock, row in product(history.of_kind(Kind.LOCK), history.of_kind(Kind.INSERT, Kind.ADD)):
        if _is_under(history, row, lock) and history.times(lock, What.NEXT_HOLDER):
            is_seen, remains = str(row.id) in history.detail(lock, What.NEXT_HOLDER).split(), row.id in history.evidence.visible
            is_visible_at_once = history.session(row).kind is Kind.TCC
            if is_seen != remains and not (is_seen and is_visible_at_once):
                yield Violation(Rule.UNLOCKED, "dirty" if is_seen else "stale", f"the next holder after {lock} is wrong about {row}")


def _is_under(history: History, row: Node, lock: Node) -> bool:
    """Returns True if the row was written by the code that holds the lock, or by code that it has awaited."""
    return (
        lock in history.ancestors(row) and history.has_returned(row) and history.time(row, What.ENDED) < history.time(lock, What.BODY_ENDED)
    )


def _unflushed_sessions(history: History) -> Iterator[Violation]:
    for node in history.of_kind(Kind.SESSION):
        if history.times(node, What.UNFLUSHED) and _outermost_session(history, node) is node:
            yield Violation(Rule.UNFLUSHED, node.database, f"an object is still pending after {node}")


def _outermost_session(history: History, session: Node) -> Node:
    around = [session, *history.ancestors(session, until=tuple(CONCURRENT))]
    return [each for each in around if each.kind is Kind.SESSION and each.database == session.database][-1]


# Compensations


def _overtaken_steps(history: History) -> Iterator[Violation]:
    if history.fault_time(Kind.OUTAGE, Kind.CRASH) < NEVER:
        return  # A peer compensates at once. The step's effect must still be gone in the end.
    for step in history.of_kind(Kind.STEP):
        if history.has_short_deadline(step):
            continue
        is_cancellable = history.nearest(step, Kind.TIMEOUT, Kind.TASK_GROUP) or history.fault_time(Kind.CANCEL) < NEVER
        if history.times(step, What.ABANDONED) and not is_cancellable:
            yield Violation(Rule.OVERTAKEN, "interrupted", f"the request of {step} can arrive after its compensation")
        if history.time(step, What.COMPENSATING) < history.time(step, What.BOOKED) < NEVER:
            yield Violation(Rule.OVERTAKEN, "compensated", f"the compensation of {step} began before the step ended")


def _wrong_order(history: History) -> Iterator[Violation]:
    actions = [each for each in history.of_kind(Kind.STEP, Kind.TCC) if history.times(each, What.COMPENSATED)]
    for first, second in permutations(actions, 2):
        is_overlapping = history.time(first, What.COMPENSATING) < history.time(second, What.COMPENSATED)
        if is_overlapping and _must_outlast(history, first, second):
            yield Violation(Rule.ORDER, f"{first.kind} before {second.kind}", f"{first} did not wait for the compensation of {second}")
    for action, row in product(actions, history.of_kind(Kind.INSERT, Kind.ADD)):
        session = history.session(row)
        if session.kind is not Kind.SESSION or session.database != "stock":
            continue
        session, scopes = _outermost_session(history, session), history.scopes(row)
        is_seen = str(row.id) in history.detail(action, What.COMPENSATED).split()
        was_written = all(map(history.has_returned, [row, *scopes[: scopes.index(session)]]))
        if is_seen and _must_outlast(history, action, session):
            yield Violation(Rule.ORDER, f"{action.kind} before AT", f"the compensation of {action} still saw {row}")
        if was_written and not is_seen and _must_outlast(history, session, action):
            yield Violation(Rule.ORDER, f"AT before {action.kind}", f"the compensation of {action} no longer saw {row}")


def _must_outlast(history: History, first: Node, second: Node) -> bool:
    """Returns True if `second` can depend on `first`, so that it must be undone before `first` is."""
    own = [each for each in history.scopes(first) if each not in history.scopes(second)]
    is_undone_alone = any(each.kind in (Kind.SAVEPOINT, Kind.ATTEMPT) and not history.has_returned(each) for each in own)
    is_same_transaction = history.transaction(first) is history.transaction(second)
    has_run = history.has_returned(first) and (history.has_returned(second) or bool(history.times(second, What.BOOKED)))
    return is_same_transaction and has_run and history.precedes(first, second) and not is_undone_alone
