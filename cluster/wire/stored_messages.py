"""The errors that the key-value and access control state machines store in client sessions.

The size of the stored results is replicated state, so all releases must store an error identically. From command version 4, they store its
code, which is the name of a `StoredMessage`, and its fields. Those must never change, but the text of a newer error can.

Earlier versions store the text itself, so the first text of the errors that they know is fixed, as is any text that is substituted into it.
Clients pass it through `reword` before they raise an error.
"""

import re
from enum import Enum, unique
from functools import cache
from string import Formatter


class CodedText(str):
    """The text of an error, with the code and the fields from which it was made."""

    code: str
    fields: dict[str, object]


@unique
class StoredMessage(Enum):
    """An error message of a state machine. Each member has a format string for the stored text and, optionally, a second format string with
    the wording that users see.
    """

    # Transaction conflicts are listed first, because they are the most frequent errors and `reword` tries the messages in order.
    KEY_LOCKED = (
        "the key {key!r:.80} is locked by {branch}, a branch of a transaction that has not ended yet; nothing was written, try again",
        "the key {key} is locked by branch {branch} of an unfinished transaction; nothing was written, so the request can be retried",
    )
    LEASE_LOCKED = (
        "lease {id} is locked by {branch}, a branch of a transaction that has not ended yet; nothing was written, try again",
        "lease {id} is locked by branch {branch} of an unfinished transaction; nothing was written, so the request can be retried",
    )
    LOCKED = (
        "{subject} is locked by {branch}, a branch of a transaction that has not ended yet; nothing was written, try again",
        "{subject} is locked by branch {branch} of an unfinished transaction; nothing was written, so the request can be retried",
    )
    CHANGED = (
        "others have changed {key!r:.80}, or keys from there on, since this transaction read it; begin it again",
        "the key {key}, or a key range starting at that key, has changed since this transaction read it; retry the transaction",
    )
    ROLLED_BACK = ("{branch} was rolled back; begin the transaction again", "branch {branch} was rolled back; retry the transaction")
    BRANCH_TOO_OLD = (
        "the transaction of {branch} began so long ago that it may have been rolled back; begin it again",
        "branch {branch} is too old to be prepared, because it may already have been rolled back; retry the transaction",
    )

    # Commands and their arguments
    NOT_MSGPACK = ("not a msgpack value", "the request is not valid msgpack")
    NOT_AN_ARRAY = (
        "a command is an array that begins with its operation number",
        "a request must be an array that starts with an operation code",
    )
    INVALID_COMMAND = (
        "not a command: unknown operation, or the wrong number or types of arguments",
        "invalid command: unknown operation, or the wrong number or types of arguments",
    )
    INVALID_KEY = ("a key is bytes, at least one", "a key must be a non-empty byte string")
    KEY_TOO_LARGE = ("a key of {size} bytes; at most {limit}", "a key must be at most {limit} bytes, got {size}")
    INVALID_VALUE = ("a value is bytes", "a value must be a byte string")
    VALUE_TOO_LARGE = ("a value of {size} bytes; at most {limit}", "a value must be at most {limit} bytes, got {size}")
    INVALID_BOUND = (
        "the bounds of a range are bytes, at most {limit}",
        "the start and end of a range must be byte strings of at most {limit} bytes",
    )
    INVALID_NUMBER = ("{name} is an integer from 0 to 2**63 - 1", "{name} must be an integer from 0 to 2**63 - 1")
    TOO_MANY_DELETIONS = (
        "more than {limit} keys to delete at once; delete them in pieces, with a limit",
        "cannot delete more than {limit} keys at once during an upgrade; run `quorate upgrade finish`, or delete smaller ranges",
    )
    TOO_MANY_PREVIOUS = (
        "a request that returns the previous pairs of a range can delete at most {limit} keys; omit the pairs, or delete less"
    )
    FUTURE_REVISION = (
        "revision {revision} does not exist yet; the last is {current}",
        "revision {revision} does not exist yet; the current revision is {current}",
    )
    COMPACTED = (
        "revision {revision} is no longer kept; the oldest is {oldest}",
        "revision {revision} has been compacted; the oldest available revision is {oldest}",
    )
    LIMIT_REACHED = ("there are {limit} {kind}s, the most there may be", "the limit of {limit} {kind}s has been reached")

    # Leases
    LEASE_NOT_FOUND = "lease {id} has expired, was revoked, or was never granted"
    LEASE_EXISTS = (
        "lease {id} is alive; choose another id, or 0",
        "lease {id} already exists; choose another ID, or pass 0 to have one assigned",
    )
    LEASE_FULL = ("lease {id} has {limit} keys, the most there may be", "lease {id} has reached the limit of {limit} attached keys")
    INVALID_TTL = ("a TTL is {low} to {high} ms", "a TTL must be between {low} and {high} ms")
    INVALID_LEASE_ID = (
        "a lease id of your own is at least {low}; smaller ones are the log's",
        "a custom lease ID must be at least {low}; smaller IDs are reserved for automatic assignment",
    )
    STALE_EXPIRY = (
        "the expiry is of another lease {id}, or another term's",
        "the request to expire lease {id} is stale: it was made in another term or for an earlier lease with this ID",
    )

    # Transactions within one group
    INVALID_TRANSACTION = (
        "a transaction is three lists: comparisons, operations, and operations otherwise",
        "a transaction must consist of three lists: comparisons, operations on success, and operations on failure",
    )
    TOO_MANY_OPERATIONS = (
        "a transaction of {count} operations; at most {limit}",
        "a transaction can have at most {limit} operations, got {count}",
    )
    RESULTS_TOO_LARGE = (
        "the answers are over {limit} bytes; ask for less at once",
        "the results of the transaction exceed {limit} bytes; read less data in one transaction",
    )
    OPERATION_NOT_AN_ARRAY = (
        "an operation is an array that begins with its number",
        "the operations of a transaction must be a flat list of operations from `quorate.txn`, such as [txn.put(key, value)]; "
        "`then` and `otherwise` of the builder take them as separate arguments",
    )
    INVALID_OPERATION = (
        "an operation is a put, delete, delete_range, or a get or range without a revision",
        "an operation must come from put, delete, delete_range, get, range or nested in `quorate.txn`; conditions belong in `when`",
    )
    INVALID_COMPARISON = (
        "a comparison is (target, key, relation, operand)",
        "a comparison must be a condition from `quorate.txn`, such as txn.value(key).equals(value); the operators == and != do not "
        "build one, and `when` takes conditions as separate arguments",
    )
    INVALID_OPERAND = (
        "a value is compared with bytes, everything else with an integer",
        "a key's value must be compared with bytes, and any other attribute of a key with an integer",
    )
    INVALID_EXPECTATION = (
        "what a swap expects is a value, a mod revision, or nil for absent",
        "the expected state in a compare-and-swap must be a value, a mod revision, or nil for a key that does not exist",
    )

    # Extended transactions and selections
    KEY_NOT_FOUND = "the key {key} does not exist, but a put requires it to exist; nothing was written"
    NESTED_TOO_DEEPLY = "transactions can be nested at most {limit} levels deep"
    INVALID_SELECTION = "a selection must consist of a range, a limit, a revision, flags, a sort target from 0 to 4, and four filters"
    SELECTION_TOO_LARGE = "the results exceed {limit} bytes; set a limit, or read less data in one request"
    SCAN_TOO_LARGE = (
        "one request can compare, filter, sort or return at most {keys} keys, and can look back at most {changes} changes; "
        "use smaller ranges or a newer revision"
    )
    KEPT_VALUES_TOO_LARGE = "the puts of one transaction can keep at most {limit} bytes of values; use several transactions"

    # Branches of distributed transactions
    INVALID_BRANCH_ID = ("the id of a branch is text of 1 to {limit} characters", "a branch ID must be a string of 1 to {limit} characters")
    INVALID_BRANCH = (
        "a branch is three lists: keys read, ranges read, and writes",
        "a branch must consist of three lists: keys read, ranges read, and writes",
    )
    INVALID_KEY_READ = ("a key that was read is [key, mod revision]", "a key read must have the form [key, mod revision]")
    INVALID_RANGE_READ = (
        "a range that was read is [start, end, revision, count]",
        "a range read must have the form [start, end, revision, count]",
    )
    INVALID_WRITE = ("a write is [key, value or nil, lease]", "a write must have the form [key, value or nil, lease]")
    DUPLICATE_WRITE = ("a branch writes each key once", "a branch must not write the same key more than once")
    INVALID_DECISION = ("a branch is committed or not: true or false", "the commit flag of a branch must be true or false")
    BRANCH_TOO_LARGE = (
        "a transaction with {count} keys and ranges in one group; at most {limit}",
        "a transaction can access at most {limit} keys and ranges in one group, got {count}",
    )
    RANGES_TOO_LARGE = (
        "a transaction has read ranges of more than {limit} keys; read less, or with a limit",
        "the ranges that a transaction reads can contain at most {limit} keys; read smaller ranges or set a limit",
    )
    TOO_MANY_BRANCHES = (
        "{count} branches of transactions are prepared and not decided, the most that may be; finish them first",
        "the size limit for prepared branches has been reached ({count} are undecided); commit or roll back their transactions first",
    )

    # Users and roles
    INVALID_CHANGE = ("no change of a user or role", "invalid user or role change")
    INVALID_NAME = (
        "the name of a {kind} is 1 to 64 ASCII letters, digits, '_', '.', '@' or '-', not {name!r:.80}",
        "a {kind} name must be 1 to 64 ASCII letters, digits, '_', '.', '@' or '-' and start with a letter or digit, got {name}",
    )
    USER_EXISTS = (
        "there is a user {name} already; `quorate user roles` changes its roles",
        "user {name} already exists; use `quorate user roles` to change the user's roles",
    )
    USER_NOT_FOUND = (
        "no user {name:.64}; `quorate user list` shows those that there are",
        "user {name} does not exist; `quorate user list` shows all users",
    )
    ROLE_NOT_FOUND = (
        "no role {name:.64}; `quorate role allow` makes one, `quorate role list` shows those that there are",
        "role {name} does not exist; create it with `quorate role allow`, or see `quorate role list`",
    )
    ROLE_IN_USE = (
        "user {user} has the role {role}; take it away first with `quorate user roles`",
        "role {role} is still assigned to user {user}; unassign it first with `quorate user roles`",
    )
    TOO_MANY_GRANTS = (
        "a role has at most {limit} rights; give shorter prefixes, or make a second role",
        "a role can have at most {limit} permissions; use shorter prefixes, or create a second role",
    )
    # The next two messages are special cases of NOT_GRANTED. In these cases, the description of the key range must be reworded too.
    NOT_GRANTED_FROM_KEY = (
        "role {role} was not given the right to {verb} the keys from {start} on in group {group}; "
        "revoke a right as `quorate role list` shows it",
        "role {role} was not granted permission to {verb} the keys from {start} onward in group {group}; "
        "specify the permission exactly as `quorate role list` shows it",
    )
    NOT_GRANTED_BETWEEN_KEYS = (
        "role {role} was not given the right to {verb} the keys from {start} to before {end} in group {group}; "
        "revoke a right as `quorate role list` shows it",
        "role {role} was not granted permission to {verb} the keys from {start} up to but excluding {end} in group {group}; "
        "specify the permission exactly as `quorate role list` shows it",
    )
    NOT_GRANTED = (
        "role {role} was not given the right to {permission}; revoke a right as `quorate role list` shows it",
        "role {role} was not granted permission to {permission}; specify the permission exactly as `quorate role list` shows it",
    )
    ROLE_EXISTS = "role {name} already exists"
    ROLE_NOT_ASSIGNED = "the role is not assigned to user {name}"
    RANGE_NOT_GRANTED = "role {name} has no permission for exactly this range"

    def __init__(self, stored: str, shown: str = "") -> None:
        self.stored = stored
        self.shown = shown or stored

    def format(self, **fields: object) -> CodedText:
        text = CodedText(self.stored.format(**fields))
        text.code, text.fields = self.name, fields
        return text

    def match(self, text: str) -> re.Match[str] | None:
        return _pattern(self.stored).fullmatch(text)


def reword(text: str) -> str:
    """Returns the user-facing wording of a stored message. Any other text is returned unchanged."""
    for message in StoredMessage:
        if match := message.match(text):
            return message.shown.format(**match.groupdict())
    return text


@cache
def _pattern(template: str) -> re.Pattern[str]:
    parts = (re.escape(literal) + (f"(?P<{field}>.*)" if field else "") for literal, field, _, _ in Formatter().parse(template))
    return re.compile("".join(parts), re.DOTALL)
