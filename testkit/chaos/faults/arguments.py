"""Parses the arguments that follow a fault's name. Positional values are read in order, options can appear anywhere, and unused arguments
are an error.
"""

from collections import deque
from collections.abc import Callable, Sequence

from quorate.testkit.chaos.faults.kinds import ALL_LINKS, Names, NotAFault

type Parser[T] = Callable[[str, str], T]
"""A function that converts (field, text) to a value or raises NotAFault."""
FLAGS = ("lose-unsynced", "torn-tail")
"""The options that take no value."""
ALL = ("all", "*")


class Arguments:
    def __init__(self, verb: str, usage: str, example: str, words: Sequence[str]) -> None:
        self._verb = verb
        self._usage = f"usage: `{verb} {usage}`, for example `{example}`"
        self._values: list[str] = []
        self._options: dict[str, list[str]] = {}
        remaining = deque(words)
        while remaining:
            word = remaining.popleft()
            if not word.startswith("--") or word == "--":
                self._values.append(word)
                continue
            name, equals, value = word[2:].partition("=")
            if name not in FLAGS and not equals:
                if not remaining:
                    raise self._error(f"--{name} needs a value")
                value = remaining.popleft()
            self._options.setdefault(name, []).append(value)

    def _error(self, problem: str) -> NotAFault:
        return NotAFault(f"{self._verb}: {problem}; {self._usage}")

    def value[T](self, field: str, parse: Parser[T], default: T | None = None) -> T:
        """Consumes and parses the next positional value. If no value is left or the next value is a link, returns the default, provided
        that there is one.
        """
        if default is not None and (not self._values or _is_link(self._values[0])):
            return default
        if not self._values:
            raise self._error(f"the {field} argument is missing")
        return parse(f"{self._verb}: {field}", self._values.pop(0))

    def keyword(self, word: str) -> bool:
        """Consumes the next positional value only if it equals `word`. Returns True if the value was consumed."""
        found = self._values[:1] == [word]
        del self._values[: int(found)]
        return found

    def text(self) -> str:
        """Consumes all remaining values and returns them as one string."""
        values, self._values = self._values, []
        return " ".join(values)

    def option[T](self, name: str, parse: Parser[T], default: T) -> T:
        values = self._options.pop(name, [])
        if len(values) > 1:
            raise self._error(f"--{name} is given more than once")
        return parse(f"{self._verb}: --{name}", values[0]) if values else default

    def options(self, name: str) -> Names:
        """Consumes an option and returns all of its values. The option can be repeated, and each occurrence can hold several
        comma-separated values.
        """
        return tuple(each.strip() for value in self._options.pop(name, []) for each in value.split(",") if each.strip())

    def flag(self, name: str) -> bool:
        return bool(self._options.pop(name, []))

    def nodes(self, default: Names | None = None) -> Names:
        """Consumes the next value as a comma-separated list of nodes."""
        if not self._values and default is not None:
            return default
        return self.value("nodes", lambda field, text: self.names("nodes", text))

    def node(self, default: str | None = None) -> str:
        found = self.nodes(None if default is None else ())
        if len(found) > 1:
            raise self._error(f"expected one node, got {','.join(found)}")
        return found[0] if found else ""

    def names(self, field: str, text: str) -> Names:
        """Parses a comma-separated list of nodes."""
        names = tuple(name.strip() for name in text.split(","))
        for name in names:
            if name not in ALL and (not name or not all(letter.isalnum() or letter in "-_." for letter in name)):
                raise self._error(f"{field} must be comma-separated node names such as n1,n2, got {text!r}")
        return tuple("*" if name in ALL else name for name in names)

    def links(self) -> Names:
        """Consumes every --link option and every positional link. The default is all links between nodes."""
        texts = self._options.pop("link", []) + [value for value in self._values if _is_link(value)]
        self._values = [value for value in self._values if not _is_link(value)]
        return tuple(dict.fromkeys(self._link(text) for text in texts)) or ALL_LINKS

    def _link(self, text: str) -> str:
        if text in ALL:
            return "*"
        source, arrow, destination = text.replace("->", ">").replace(":", ">").partition(">")
        if not arrow:
            raise self._error(
                f"--link must have the form source>destination, got {text!r}; a shell treats > as a redirection, so quote the link "
                "or write n1:n2"
            )
        if ">" in destination or not source.strip() or not destination.strip():
            raise self._error(f"--link must have the form source>destination, such as n1>n2, leader>* or n1:n2, got {text!r}")
        return ">".join(",".join(self.names("--link", end)) for end in (source, destination))

    def check_all_used(self) -> None:
        """Raises NotAFault if any value or option was not consumed."""
        if self._values:
            raise self._error(f"unexpected argument {' '.join(self._values)!r}")
        if self._options:
            raise self._error(f"unknown option --{next(iter(self._options))}")


def _is_link(value: str) -> bool:
    return ">" in value or ":" in value
