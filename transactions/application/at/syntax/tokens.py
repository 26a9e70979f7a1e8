"""Represents SQL text as a tree of tokens, in which each pair of parentheses is one node.

Only sqlglot's tokenizer is used. AT mode needs to know where the clauses of a statement begin, not what its expressions mean, and it must
accept every expression that the database accepts. A fragment always keeps the application's original text.
"""

import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import NamedTuple

from sqlglot import Dialect, Tokenizer, TokenType
from sqlglot.errors import SqlglotError

from quorate.transactions.application.at.sql import MARKER, marker

_FORMAT_PLACEHOLDER = re.compile(r"%(?:\(([^)]+)\))?[sbt]|%%")
_NAME = re.compile(r"[^\W\d][\w$]*|\d+[^\W\d][\w$]*")
_CLOSING = {"(": ")", "[": "]"}
_TYPE = r"::\w+(?:\(\d+\))?(?: PRECISION| WITH(?:OUT)? TIME ZONE)?(?:\[\])?|::NUMERIC\(\d+, \d+\)"
_CELL = rf"(?: ?{MARKER.pattern} ?|\$\d+|\?|\d+|NULL)(?:{_TYPE})?"
_CELLS = re.compile(rf"(?P<cell>{_CELL})(?:, |(?P<end>\)))")
_MORE_ROWS = re.compile(rf"(?<=\))(?:, \({_CELL}(?:, {_CELL})*+\)){{8,}}+")
"""Matches the rows of a VALUES list after the first, as SQLAlchemy writes them."""
_PLACEHOLDERS = {"numeric_dollar": re.compile(r"\$(\d+)"), "qmark": re.compile(r"\?()")}
_STAND_IN = f"{marker(0)}_rows"

ParameterKey = int | str
"""The index or name of a value among the parameters that the application passed."""


class Unsupported(Exception):
    """Raised for a statement that AT mode cannot undo. The message gives the reason."""


class Token(NamedTuple):
    gap: str
    """The whitespace and comments before the token."""
    text: str
    word: str
    """The text in uppercase, if the token can be a keyword or a symbol. For a bracketed group of tokens, this is the opening bracket."""
    name: str = ""
    """The unquoted name if the token can be an identifier."""
    inner: Tokens | None = None


class Tokens(tuple[Token, ...]):
    """A sequence of tokens at one level of nesting."""

    @property
    def text(self) -> str:
        return "".join(token.gap + token.text if index else token.text for index, token in enumerate(self))

    def word(self, index: int) -> str:
        return self[index].word if 0 <= index < len(self) else ""

    def part(self, start: int, end: int | None = None) -> Tokens:
        return Tokens(self[start:end])

    def find(self, *phrases: str, start: int = 0) -> int:
        """Returns the index of the first occurrence of any of the phrases, or the number of tokens if there is no occurrence.

        The words of a phrase are separated by `+`, for example "FOR+UPDATE".
        """
        wanted = [phrase.split("+") for phrase in phrases]
        first_words = {words[0] for words in wanted}
        for index, token in enumerate(self[start:], start):
            if token.word not in first_words or (token.word == "FROM" and self.word(index - 1) == "DISTINCT"):
                continue
            if any(all(self.word(index + offset) == word for offset, word in enumerate(words)) for words in wanted):
                return index
        return len(self)

    def has(self, *phrases: str) -> bool:
        return self.find(*phrases) < len(self)

    def split(self, *separators: str) -> list[Tokens]:
        cuts = [index for index, token in enumerate(self) if token.word in separators]
        return [self.part(start + 1, end) for start, end in zip([-1, *cuts], [*cuts, len(self)])] if self else []

    def groups(self) -> Iterator[Tokens]:
        """Yields the contents of the brackets at all levels of nesting."""
        for token in self:
            if token.inner is not None:
                yield token.inner
                yield from token.inner.groups()


def tokenize(text: str, dialect: str, style: str = "", *, backslash_escapes: bool = True) -> tuple[Tokens, tuple[ParameterKey, ...]]:
    """Tokenizes a statement, and replaces each placeholder with a parameter marker.

    Returns a pair: the tokens, and the index or name of the parameter that each marker represents.

    `dialect` is the name of the SQL dialect in sqlglot. `style` is the driver's parameter style, or an empty string if the statement has no
    parameters.
    """
    keys: dict[ParameterKey, int] = {}

    def marked(key: ParameterKey | None) -> str:
        return marker(keys.setdefault(len(keys) if key is None else key, len(keys)))

    if style in ("format", "pyformat"):  # These drivers also substitute parameters inside quotes and comments.
        text = _FORMAT_PLACEHOLDER.sub(lambda found: "%" if found[0] == "%%" else f" {marked(found[1])} ", text)
    tokens, more_rows = _flat_except_rows(text, dialect, backslash_escapes)
    flat: list[Token] = []
    for token in tokens:
        previous = flat[-1] if flat and not token.gap else None
        if more_rows and token.text == _STAND_IN:
            flat += _rows(more_rows, style, marked)
        elif style == "numeric_dollar" and previous is not None and previous.text == "$" and token.text.isdigit():
            flat[-1] = Token(previous.gap, marked(int(token.text) - 1), "")
        elif style == "qmark" and previous is not None and previous.text in (":", "@", "$") and token.name:
            flat[-1] = Token(previous.gap, marked(token.name), "")
        elif style == "qmark" and token.text == "?":
            flat.append(Token(token.gap, f"{marked(None)} ", ""))
        else:
            flat.append(token)
    return _nested(iter(flat), "")[0], tuple(keys)


def _flat_except_rows(text: str, dialect: str, backslash_escapes: bool) -> tuple[list[Token], str]:
    """Returns the tokens, among which `_STAND_IN` replaces the simple rows of a long VALUES list, and the text of those rows.

    sqlglot would take longer to tokenize the rows than the database takes to insert them.
    """
    if found := _MORE_ROWS.search(text):
        tokens = list(_flat(f"{text[: found.start()]} {_STAND_IN} {text[found.end() :]}", dialect, backslash_escapes))
        if any(token.text == _STAND_IN for token in tokens):  # Otherwise, the rows are inside a string or a comment.
            return tokens, found[0]
    return list(_flat(text, dialect, backslash_escapes)), ""


def _rows(text: str, style: str, marked: Callable[[ParameterKey | None], str]) -> Iterator[Token]:
    """Yields the commas and the rows of a text that `_MORE_ROWS` has matched. Each value is one token."""
    if style in _PLACEHOLDERS:
        text = _PLACEHOLDERS[style].sub(lambda found: marked(int(found[1]) - 1 if found[1] else None), text)
    comma, inner = Token("", ",", ","), []
    for found in _CELLS.finditer(text):
        inner.append(Token(" ", found["cell"].strip(), ""))
        if found["end"]:
            yield comma
            yield Token(" ", f"({''.join([each.gap + each.text for each in inner])[1:]})", "(", "", Tokens(inner))
            inner.clear()
        else:
            inner.append(comma)


@cache
def _tokenizer(dialect: str, backslash_escapes: bool) -> type[Tokenizer]:
    # By default, sqlglot treats everything after REPLACE, SHOW and similar keywords as one string.
    options: dict[str, object] = {"COMMANDS": set()}
    if dialect == "mysql" and not backslash_escapes:
        options["STRING_ESCAPES"] = ["'", '"']
    return type("StatementTokenizer", (Dialect.get_or_raise(dialect).tokenizer_class,), options)


def _flat(text: str, dialect: str, backslash_escapes: bool) -> Iterator[Token]:
    try:
        found = _tokenizer(dialect, backslash_escapes)(dialect=dialect).tokenize(text)
    except SqlglotError:
        raise Unsupported("it cannot be parsed, because a quote or a comment is not closed") from None
    end, previous = 0, ""
    for token in found:
        raw = text[token.start : token.end + 1]
        if token.token_type is TokenType.HINT or token.start < end:
            continue
        # With ANSI_QUOTES, MariaDB also accepts double quotes around names.
        if token.token_type is TokenType.IDENTIFIER or raw.startswith('"'):
            word, name = "", token.text
        else:
            name = raw if _NAME.fullmatch(raw) else ""
            word = "" if name and previous in (".", "AS") else " ".join(raw.upper().split())
        yield Token(_checked(text[end : token.start], dialect), raw, word, name)
        end, previous = token.end + 1, raw.upper()
    _checked(text[end:], dialect)


def _checked(gap: str, dialect: str) -> str:
    if dialect == "mysql" and ("/*!" in gap or "/*M!" in gap):
        raise Unsupported("it contains an executable comment, which begins with /*! or /*M!")
    return gap


def _nested(flat: Iterator[Token], closing: str) -> tuple[Tokens, str]:
    """Consumes tokens up to the closing bracket. Returns a pair: the tokens, and their text including the closing bracket."""
    found: list[Token] = []
    for token in flat:
        if closing and token.word == closing:
            return Tokens(found), "".join(each.gap + each.text for each in (*found, token))
        if token.word in _CLOSING and token.inner is None:
            inner, text = _nested(flat, _CLOSING[token.word])
            token = Token(token.gap, token.text + text, token.word, "", inner)
        found.append(token)
    if closing:
        raise Unsupported("it cannot be parsed, because a bracket is not closed")
    return Tokens(found), ""
