"""Parses the command-line syntax of key-value transactions.

    if                              conditions that must all hold; an empty list always holds
      value stock > 3               the value, compared as text: = != < >
      version order/7 = 0           the number of puts: = != < >; likewise created, modified (revisions) and lease (an id)
      exists stock
      absent order/7
      absent --prefix hold/         in any condition, --prefix PREFIX in place of the key means every key with that prefix
    then                            operations to run if the conditions hold
      put order/7 "3 pieces"        put KEY VALUE [lease=ID]
      del reservation               del KEY, or del --prefix PREFIX
    else                            operations to run otherwise
      get stock                     get KEY
      range order/                  range PREFIX [limit=N]

Each line holds one condition or operation, quoted as in a shell, and # starts a comment. A section keyword may be on the same line as the
section's first item. Keywords are case-insensitive.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from quorate.cli.exits import UsageError
from quorate.cli.output import bytes_of
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.commands import Comparison, Operation, Relation, Target
from quorate.cluster.kv_api.limits import TXN_OPERATIONS_MAX
from quorate.errors import TooLarge
from quorate.units import parse_whole_number

RELATIONS = {"=": Relation.EQUAL, "==": Relation.EQUAL, "!=": Relation.NOT_EQUAL, "<": Relation.LESS, ">": Relation.GREATER}
TARGETS = {
    "value": Target.VALUE,
    "version": Target.VERSION,
    "created": Target.CREATE_REVISION,
    "modified": Target.MOD_REVISION,
    "lease": Target.LEASE,
}
PHRASE_WORDS_MAX = 5

_SECTION = re.compile(r"(if|then|else):*(?=[\s#]|$)", re.IGNORECASE)
_PIECE = re.compile(
    r"""[ \t\r\n]+ | \#[^\n]*
    | (?P<plain>[^ \t\r\n\#'"\\]+) | '(?P<single>[^']*)' | "(?P<double>(?:[^"\\]++|\\.)*+)" | \\(?P<escaped>.) | (?P<unfinished>.)""",
    re.VERBOSE | re.DOTALL,
)

Span = tuple[str, Operation]
"""A pair of an operation's source text and its parsed form."""


@dataclass(slots=True)
class ParsedTransaction:
    """A parsed key-value transaction, which consists of its conditions and its `then` and `else` branches."""

    conditions: list[Comparison] = field(default_factory=list)
    then: list[Span] = field(default_factory=list)
    otherwise: list[Span] = field(default_factory=list)

    def add(self, section: str, phrase: str) -> None:
        if len(self.conditions) + len(self.then) + len(self.otherwise) >= TXN_OPERATIONS_MAX:
            raise TooLarge(f"the transaction exceeds the limit of {TXN_OPERATIONS_MAX} conditions and operations")
        match section:
            case "if":
                self.conditions.append(condition(phrase))
            case "then":
                self.then.append((phrase, operation(phrase)))
            case _:
                self.otherwise.append((phrase, operation(phrase)))


def parse(lines: Iterable[str]) -> ParsedTransaction:
    """Parses a transaction. Raises UsageError with the line number if a line is invalid."""
    found = ParsedTransaction()
    section = ""
    for number, line in enumerate(lines, 1):
        try:
            rest = line.strip()
            if not rest or rest.startswith("#"):
                continue
            if heading := _SECTION.match(rest):
                section, rest = heading[1].lower(), rest[heading.end() :].strip()
                if not rest or rest.startswith("#"):
                    continue
            if not section:
                raise UsageError(f"{rest!r:.80} must come after `if`, `then` or `else`")
            found.add(section, rest)
        except UsageError as error:
            raise UsageError(f"line {number}: {error.message}") from None
    return found


def condition(phrase: str) -> Comparison:
    match _words(phrase):
        case ["exists", *subject] if compare := _comparing(subject):
            return compare(Target.VERSION, Relation.GREATER, 0)
        case ["absent", *subject] if compare := _comparing(subject):
            return compare(Target.VERSION, Relation.EQUAL, 0)
        case [target, *subject, relation, operand] if target in TARGETS and relation in RELATIONS and (compare := _comparing(subject)):
            kind = TARGETS[target]
            return compare(kind, RELATIONS[relation], bytes_of(operand) if kind is Target.VALUE else _number(operand, phrase))
    raise UsageError(
        f"not a condition: {phrase!r:.80}; write `exists KEY`, `absent KEY` or a comparison such as `version KEY > N`; a "
        f"comparison starts with one of {', '.join(TARGETS)} and uses the operator `=`, `!=`, `<` or `>`"
    )


def _comparing(subject: list[str]) -> Callable[[Target, Relation, bytes | int], Comparison] | None:
    """Returns a function that builds a comparison of `KEY` or `--prefix PREFIX`, or None if the words are neither."""
    match subject:
        case [key]:
            return partial(commands.compare, bytes_of(key))
        case ["--prefix", prefix]:
            return partial(commands.compare_range, *commands.prefix(bytes_of(prefix)))
    return None


def operation(phrase: str) -> Operation:
    match _words(phrase):
        case ["put", key, value]:
            return commands.put(bytes_of(key), bytes_of(value))
        case ["put", key, value, option] if option.lower().startswith("lease="):
            return commands.put(bytes_of(key), bytes_of(value), lease=_number(option.partition("=")[2], phrase))
        case ["del" | "delete", key] if key != "--prefix":
            return commands.delete(bytes_of(key))
        case ["del" | "delete", "--prefix", prefix] if prefix:
            return commands.delete_range(*commands.prefix(bytes_of(prefix)))
        case ["get", key]:
            return commands.get(bytes_of(key))
        case ["range", prefix]:
            return commands.range(*commands.prefix(bytes_of(prefix)))
        case ["range", prefix, option] if option.lower().startswith("limit="):
            return commands.range(*commands.prefix(bytes_of(prefix)), limit=_number(option.partition("=")[2], phrase))
    raise UsageError(
        f"not an operation: {phrase!r:.80}; write `put KEY VALUE [lease=ID]`, `del KEY`, `del --prefix PREFIX`, `get KEY` or `range PREFIX`"
    )


def split_words(phrase: str) -> Iterator[str]:
    """Yields the same words as `shlex.split(phrase, comments=True)`. `shlex` is not used because its running time is quadratic in word
    length.
    """
    parts: list[str] = []
    for piece in _PIECE.finditer(phrase + " "):
        kind = piece.lastgroup
        if kind == "unfinished" or (kind == "escaped" and piece.end() > len(phrase)):
            raise UsageError(
                f"{'nothing follows the backslash' if piece[0][0] == chr(92) else 'missing closing quotation mark'} in {phrase!r:.80}"
            )
        if kind is not None:
            parts.append(re.sub(r'\\(["\\])', r"\1", piece[kind]) if kind == "double" else piece[kind])
        elif parts:
            yield "".join(parts)
            parts.clear()
    if parts:
        yield "".join(parts)


def _words(phrase: str) -> list[str]:
    """Splits a condition or operation into words, and converts the first word to lowercase.

    At most `PHRASE_WORDS_MAX + 1` words are returned, which is enough to detect that there are too many.
    """
    words = list(islice(split_words(phrase), PHRASE_WORDS_MAX + 1))
    return [word.lower() for word in words[:1]] + words[1:]


def _number(text: str, phrase: str) -> int:
    try:
        if (number := parse_whole_number(text)) >= 0:
            return number
    except ValueError as error:
        raise UsageError(f"{text!r:.40} in {phrase!r:.80} is not a number: {error}") from None
    raise UsageError(f"{text!r} in {phrase!r:.80} must not be negative")
