"""Parses the subset of EDN, Clojure's data notation, that Jepsen histories use. See https://github.com/edn-format/edn.

The parser reads line by line and holds one form at a time, so a file may have any length and any nesting depth. Keywords, symbols and
characters become strings. Lists, vectors and sets become tuples, and maps become dicts. Tags are skipped, and `#_` discards the next form.
"""

import re
from collections.abc import Iterable, Iterator

_TOKEN = re.compile(
    r"""[\s,]+ | ;[^\n]*
    | (?P<string>"(?:[^"\\]|\\.)*")
    | (?P<discard>\#_)
    | (?P<open>\#?\{|[(\[])
    | (?P<close>[)}\]])
    | (?P<tag>\#[A-Za-z][^\s,{}()\[\]";]*)
    | (?P<character>\\(?:newline|space|tab|return|formfeed|backspace|u[0-9A-Fa-f]{4}|.))
    | (?P<atom>[^\s,{}()\[\]";\\\#][^\s,{}()\[\]";]*)""",
    re.VERBOSE | re.DOTALL,
)
_SPECIAL = re.compile(r'["#;\\]')
"""Matches the characters that require the full tokenizer. Most lines contain only brackets and words, and such lines can be tokenized ten
times faster.
"""
_SPACE_BRACKETS = str.maketrans({bracket: f" {bracket} " for bracket in "()[]{}"} | {",": " "})
_BRACKETS = dict.fromkeys("([{", "open") | dict.fromkeys(")]}", "close")
_INTEGER = re.compile(r"[+-]?\d+N?")
_FLOAT = re.compile(r"[+-]?\d+(\.\d*)?([eE][+-]?\d+)?M?")
_LITERALS: dict[str, object] = {"nil": None, "true": True, "false": False}
_CHARACTERS = {"newline": "\n", "space": " ", "tab": "\t", "return": "\r", "formfeed": "\f", "backspace": "\b"}
_ESCAPE = re.compile(r"\\(u[0-9A-Fa-f]{4}|.)", re.DOTALL)
_ESCAPES = {"n": "\n", "t": "\t", "r": "\r", "b": "\b", "f": "\f"}
_CLOSES = {"{": "}", "#{": "}", "(": ")", "[": "]"}
_MAP = "{"
_DISCARD = "#_"
QUOTED_CHARACTERS_MAX = 40
DIGITS_MAX = 300
"""The maximum number of digits in an integer. It keeps integers below NUMBER_BITS_MAX."""
STRING_CHARACTERS_MAX = 1 << 16
"""The maximum length of a string. Strings in a history hold error messages, so a longer string is assumed to lack its closing quote.
Without this limit it would consume the rest of the file.
"""


class BadEdn(Exception):
    """The input is not valid EDN. `line` is the line number, and `args[0]` describes the problem."""

    def __init__(self, line: int, problem: str) -> None:
        super().__init__(problem)
        self.line = line


class _OpenCollection:
    """A collection whose closing bracket has not been read yet."""

    __slots__ = ("items", "line", "opener")

    def __init__(self, opener: str, line: int) -> None:
        self.opener, self.line = opener, line
        self.items: list[object] = []


def forms(lines: Iterable[tuple[int, str]], *, unwrap: bool = False) -> Iterator[tuple[int, object]]:
    """Yields a (line number, value) pair for each top-level EDN form. If `unwrap` is True, the items of a top-level vector or list are
    yielded individually.
    """
    stack: list[_OpenCollection] = []
    number = 0
    base = 0
    for number, kind, token in _tokens(lines):
        if kind == "tag":
            continue
        if kind in ("open", "discard"):
            if unwrap and not stack and token in "([":
                base = 1
            stack.append(_OpenCollection(token, number))
            continue
        if kind == "close":
            value: object = _closed(stack, token, number)
            opened = stack.pop()
            line = opened.line
            if base and not stack:
                base = 0
                continue
        else:
            value, line = _scalar(kind, token, number), number
        if stack and stack[-1].opener == _DISCARD:
            stack.pop()
        elif len(stack) == base:
            yield line, value
        else:
            stack[-1].items.append(value)
    if stack:
        raise BadEdn(number, f"unexpected end of file: {stack[-1].opener!r} on line {stack[-1].line} is not closed")


def _tokens(lines: Iterable[tuple[int, str]]) -> Iterator[tuple[int, str, str]]:
    """Yields (line, kind, text) for each token. A string may span several lines."""
    rest, first = "", 0
    for number, line in lines:
        if not rest and not _SPECIAL.search(line):
            for token in line.translate(_SPACE_BRACKETS).split():
                yield number, _BRACKETS.get(token, "atom"), token
            continue
        if rest and '"' not in line and len(rest) <= STRING_CHARACTERS_MAX:
            rest += line  # Matching the string again for each of its lines would take quadratic time.
            continue
        text, start = (rest + line, first) if rest else (line, number)
        rest, position = "", 0
        while position < len(text):
            match = _TOKEN.match(text, position)
            if match is None:
                if text[position] != '"':
                    raise BadEdn(number, f"invalid EDN: {text[position:].strip()[:QUOTED_CHARACTERS_MAX]!r}")
                rest, first = text[position:], start
                if len(rest) > STRING_CHARACTERS_MAX:
                    raise BadEdn(first, f"unterminated string: {rest[:QUOTED_CHARACTERS_MAX]!r}")
                break
            if match.lastgroup is not None:
                yield start, match.lastgroup, match.group()
            position = match.end()
    if rest:
        raise BadEdn(first, f"unterminated string: {rest.strip()[:QUOTED_CHARACTERS_MAX]!r}")


def _closed(stack: list[_OpenCollection], token: str, number: int) -> object:
    """Returns the value of the collection that ends with the given closing bracket."""
    if not stack:
        raise BadEdn(number, f"unmatched {token!r}")
    opened = stack[-1]
    if _CLOSES.get(opened.opener) != token:
        raise BadEdn(number, f"{token!r} does not match {opened.opener!r} on line {opened.line}")
    if opened.opener != _MAP:
        return tuple(opened.items)
    if len(opened.items) % 2:
        raise BadEdn(opened.line, "a map has an odd number of items, so its last key has no value")
    try:
        return dict(zip(opened.items[::2], opened.items[1::2]))
    except TypeError:
        raise BadEdn(opened.line, "a map cannot be used as a map key") from None


def _scalar(kind: str, token: str, number: int) -> object:
    if kind == "string":
        return _ESCAPE.sub(_unescaped, token[1:-1]) if "\\" in token else token[1:-1]
    if kind == "character":
        name = token[1:]
        return _CHARACTERS.get(name) or (chr(int(name[1:], 16)) if len(name) == 5 else name)
    if token.isdecimal():
        return _integer(token, number)
    if token in _LITERALS:
        return _LITERALS[token]
    if _INTEGER.fullmatch(token):
        return _integer(token.rstrip("N"), number)
    if _FLOAT.fullmatch(token):
        return float(token.rstrip("M"))
    return token[1:] if token[0] == ":" and len(token) > 1 else token


def _integer(digits: str, number: int) -> int:
    if len(digits) > DIGITS_MAX:
        raise BadEdn(number, f"an integer must have at most {DIGITS_MAX} digits, got {len(digits):,}")
    return int(digits)


def _unescaped(match: re.Match[str]) -> str:
    name = match.group(1)
    return chr(int(name[1:], 16)) if len(name) == 5 else _ESCAPES.get(name, name)
