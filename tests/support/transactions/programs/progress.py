"""The liveness half of the model: Quorate may refuse a call or a commit only for a reason that the manual gives.

Without this half, an implementation that refuses everything would pass.
"""

from collections.abc import Iterator

from tests.support.transactions.programs.history import NEVER, History, Rule, Violation
from tests.support.transactions.programs.journal import What
from tests.support.transactions.programs.syntax import BAD_SQL, CONCURRENT, IN_SESSION, MODES, REFUSALS, STRAY_WRITES, Kind, Node

OWN_FAILURES = (Kind.RAISE, *REFUSALS, *BAD_SQL, Kind.TIMEOUT, Kind.CANCEL)
"""The statements with which the program itself raises an exception."""
AWAITED_CHILDREN = (Kind.BEGIN, Kind.SESSION, Kind.TCC, Kind.STEP)
INDEPENDENT_AFTER_COMMIT = (Kind.BEGIN, Kind.SEND, *STRAY_WRITES, Kind.ALLOWED_WRITE, Kind.ACK)
BUGS = ("AssertionError", "AttributeError", "IndexError", "KeyError", "NameError", "RuntimeError", "TypeError", "ValueError")
"""The exceptions that no failure justifies."""


def needless_failures(history: History) -> Iterator[Violation]:
    for node in history.nodes:
        error = history.error(node)
        if not error or node.kind in OWN_FAILURES or any(history.error(child) == error for child in node.children):
            continue
        if error.startswith(BUGS) or not _has_reason(history, node):
            yield Violation(Rule.NO_PROGRESS, f"{node.kind} raises {error.split()[0].rstrip(':')}", f"{node} raised {error}")


def _has_reason(history: History, node: Node) -> bool:
    now, scopes = history.time(node, What.ENDED), history.scopes(node)
    if history.fault_time(Kind.OUTAGE) < now or history.has_short_deadline(node) or _is_forbidden(history, node):
        return True
    if history.error(node).startswith("CancelledError"):
        return history.fault_time(Kind.CANCEL) < now or history.nearest(node, Kind.TIMEOUT, Kind.TASK_GROUP) is not None
    if history.fault_time(Kind.CANCEL) < now or any(history.failure_time(each) < now for each in scopes):
        return True
    if history.fault_time(Kind.LEAVE) < now and not _is_in_open_block(history, node):
        return True
    detached = history.nearest(node, Kind.DETACH)
    related = [each for each in history.nodes if history.nearest(each, Kind.DETACH) is detached]
    return _is_too_late(history, node) or any(_doom_time(history, each) < now for each in related)


def _is_in_open_block(history: History, node: Node) -> bool:
    """Returns True if leaving the coordinator has to wait for the node."""
    block = node if history.is_outermost(node) else history.transaction(node)
    if block is None or history.fault_time(Kind.LEAVE) < history.time(block, What.BODY_STARTED):
        return False
    return block is node or history.time(node, What.ENDED) < history.time(block, What.BODY_ENDED)


def _is_forbidden(history: History, node: Node) -> bool:
    match node.kind:
        case Kind.ORDINARY_WRITE | Kind.CLIENT_WRITE:
            block, attempt = history.transaction(node), history.running_attempt(node)
            is_in_step = attempt is not None and history.time(node, What.ENDED) < history.time(attempt, What.ENDED)
            return block is not None and not is_in_step and not history.precedes(block, node)
        case Kind.INBOX | Kind.OUTBOX:
            return history.session(node).kind is Kind.TCC or history.session(node).database == "stock"
        case Kind.SESSION:
            return MODES[node.database] == "xa" and _follows_another_request(history, node)
    return node.kind in (Kind.MISTYPED_CALL, Kind.MISTYPED_VALUE, Kind.UNAWAITED)


def _follows_another_request(history: History, session: Node) -> bool:
    """Returns True if another request of the transaction had used the session's database, in a branch that the session cannot see."""
    call = history.nearest(session, Kind.CALL)
    return call is not None and any(
        history.nearest(each, Kind.CALL) not in (None, call)
        and (each.database, history.transaction(each)) == (session.database, history.transaction(session))
        and history.time(each, What.BODY_STARTED) < history.time(session, What.ENDED)
        for each in history.of_kind(Kind.SESSION)
    )


def _is_too_late(history: History, node: Node) -> bool:
    """Returns True if the node's block or request had ended, and no child that it must wait for was still running around the node."""
    now, children = history.time(node, What.ENDED), [node]
    for scope in history.scopes(node):
        if scope.kind is Kind.CALL or history.is_outermost(scope):
            ended = history.time(scope, What.BODY_ENDED)
            is_awaited = any(
                each.kind in AWAITED_CHILDREN and _entry_time(history, each) < ended and now <= history.time(each, What.ENDED)
                for each in children
            )
            is_independent = node.kind in INDEPENDENT_AFTER_COMMIT and history.has_returned(scope) and history.is_outermost(scope)
            if ended < now and not is_awaited and (not is_independent or Kind.CALL in [each.kind for each in history.scopes(node)]):
                return True
            if scope.kind is not Kind.CALL:
                break
            children.clear()  # The caller's block does not wait for a request.
        children.append(scope)
    return False


def _entry_time(history: History, node: Node) -> float:
    return history.time(node.children[0], What.STARTED) if node.kind is Kind.STEP else history.time(node, What.BODY_STARTED)


def _doom_time(history: History, node: Node) -> float:
    """Returns the time from which this node allows its transaction to roll back."""
    started, failed = history.time(node, What.STARTED), history.failure_time(node)
    if _is_forbidden(history, node) or (node.kind is Kind.BEGIN and node.seconds):
        return started
    if history.error(node).startswith("CancelledError") and node.kind in (*IN_SESSION, *AWAITED_CHILDREN, Kind.CALL, Kind.KEY):
        return started  # Quorate sees a cancellation before the program does.
    match node.kind:
        case Kind.BEGIN | Kind.SESSION | Kind.TCC:
            return failed if _entry_time(history, node) < NEVER else NEVER
        case Kind.CALL:
            return min(failed, started if _is_too_late(history, node) else NEVER)
        case Kind.BAD_INSERT | Kind.BAD_STACK:  # PostgreSQL accepts no further statement until a savepoint is rolled back.
            return NEVER if history.nearest(node, Kind.SAVEPOINT, Kind.CATCH, Kind.SESSION, Kind.TCC).kind is Kind.SAVEPOINT else failed
        case Kind.ATTEMPT if node is not history.nearest(node, Kind.STEP).children[0]:
            return failed
        case Kind.ATTEMPT | Kind.SAVEPOINT if failed < NEVER and not _can_be_undone(history, node):
            return failed
    return NEVER


def _can_be_undone(history: History, scope: Node) -> bool:
    """Returns True if the transaction has to survive the failure of a savepoint or of an attempt."""
    session = history.session(scope)
    covered = session.database if scope.kind is Kind.SAVEPOINT and session.kind is Kind.SESSION else ""
    for node in history.nodes:
        if scope not in history.scopes(node):
            continue
        if node.kind is Kind.CALL or (node.kind in AWAITED_CHILDREN and history.failure_time(scope) < history.time(node, What.ENDED)):
            return False
        if node.kind is Kind.SESSION and node.database != covered:
            is_enclosed = any(each.kind is Kind.SESSION and each.database == "stock" for each in history.scopes(scope))
            if node.database != "stock" or is_enclosed or history.of_kind(*CONCURRENT):
                return False
    return True
