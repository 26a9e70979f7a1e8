"""Parses YAML into values that remember their line numbers, for use in error messages.

An error message gives the location as FILE:LINE, followed by the field, the problem and the accepted values. All such errors are raised
before a run starts.
"""

import re
from collections.abc import Callable, Iterator

import yaml

from quorate.cluster.config.setting_values import WrittenFloat
from quorate.errors import QuorateError
from quorate.inputs import values
from quorate.units import AmbiguousValue, parse_number, parse_whole_number

SIZE_MAX = 1 << 20
"""The maximum length of a scenario file, in characters. A longer file is assumed not to be a scenario."""


class BadScenario(QuorateError):
    """The file is not a valid scenario. Nothing was started."""


class YamlValue:
    """One value in the document, with its field name and line number."""

    def __init__(self, node: yaml.Node, source: str, field: str = "", name: yaml.Node | None = None) -> None:
        self._node = node
        self._source = source
        self.field = field
        self.line = int((name or node).start_mark.line) + 1
        """The line of the value's key or, if it has no key, of the value itself."""

    def error(self, problem: str) -> BadScenario:
        where = f" {self.field}:" if self.field else ""
        return BadScenario(f"{self._source}:{self.line}:{where} {problem}")

    def fields(self, *known: str, needed: tuple[str, ...] = ()) -> dict[str, YamlValue]:
        """Returns the fields of a mapping. The `known` argument lists the allowed fields, and the `needed` argument lists the required
        fields.
        """
        found: dict[str, YamlValue] = {}
        names = {values.folded(name): name for name in known}
        for written, child in self._pairs():
            if (key := names.get(values.folded(written))) is None:
                raise child.error(f"unknown field; the accepted fields are {', '.join(known)}")
            if key in found:
                raise child.error("this field is given more than once")
            found[key] = child
        for name in needed:
            if name not in found:
                raise self.error(f"the required field `{name}` is missing; the accepted fields are {', '.join(known)}")
        return found

    def _pairs(self) -> Iterator[tuple[str, YamlValue]]:
        if not isinstance(self._node, yaml.MappingNode):
            raise self.error(f"expected a mapping of `name: value` fields, got {self._shown}")
        for key, value in self._node.value:
            name = key.value if isinstance(key, yaml.ScalarNode) else ""
            child = YamlValue(value, self._source, f"{self.field}.{name}" if self.field else name, key)
            if not isinstance(key, yaml.ScalarNode):
                raise child.error("a field name must be a string")
            yield name, child

    def items(self) -> list[YamlValue]:
        """Returns the items of a list."""
        if not isinstance(self._node, yaml.SequenceNode):
            raise self.error(f"expected a list with one `- ...` line per item, got {self._shown}")
        return [YamlValue(each, self._source, f"{self.field}[{at}]") for at, each in enumerate(self._node.value)]

    def text(self) -> str:
        if not isinstance(self._node, yaml.ScalarNode):
            raise self.error(f"expected a single value, got {self._shown}")
        return str(self._node.value)

    def read[T](self, reader: Callable[[str, str], T]) -> T:
        """Parses the value with `reader(field, text)`, and adds the location to any QuorateError that it raises."""
        text = self.text()
        try:
            return reader("", text)
        except QuorateError as error:
            raise self.error(error.message.removeprefix(": ")) from None

    def number(self, low: float, high: float) -> float:
        try:
            if low <= (found := parse_number(self.plain())) <= high:
                return found
        except AmbiguousValue as error:
            raise self.error(str(error)) from None
        except ValueError:
            pass
        raise self.error(f"expected a number from {low:g} to {high:g}, got {self._shown}")

    def integer(self, low: int, high: int) -> int:
        self.number(low, high)
        try:
            return parse_whole_number(self.plain())
        except AmbiguousValue as error:
            raise self.error(str(error)) from None
        except ValueError:
            raise self.error(f"expected an integer from {low} to {high}, got {self._shown}") from None

    def flag(self) -> bool:
        try:
            return values.boolean(self.plain())
        except ValueError:
            raise self.error(f"expected true or false, got {self._shown}") from None

    def one_of(self, *words: str) -> str:
        try:
            return values.choice(self.text(), words)
        except ValueError:
            raise self.error(f"expected one of {', '.join(words)}, got {self._shown}") from None

    def plain(self) -> object:
        """Converts the value to plain Python objects, recursing into mappings and lists."""
        if isinstance(self._node, yaml.MappingNode):
            return {name: child.plain() for name, child in self._pairs()}
        if isinstance(self._node, yaml.SequenceNode):
            return [child.plain() for child in self.items()]
        try:
            value = yaml.SafeLoader("").construct_object(self._node, deep=True)
        except ValueError, yaml.YAMLError:
            raise self.error(f"cannot parse {self._shown}; put it in quotes if it is a string") from None
        # The number parsers need the original text, because the author might have written `1.000` to mean one thousand.
        return WrittenFloat(self.text()) if isinstance(value, float) and re.fullmatch(r"[0-9]+\.[0-9]+", self.text()) else value

    @property
    def _shown(self) -> str:
        if isinstance(self._node, yaml.MappingNode):
            return "a mapping"
        return "a list" if isinstance(self._node, yaml.SequenceNode) else repr(self._node.value)[:80]


def parse_yaml(text: str, source: str) -> YamlValue:
    """Parses a document. Raises BadScenario if it is not valid YAML."""
    if len(text) > SIZE_MAX:
        raise BadScenario(f"{source}: a scenario must have at most {SIZE_MAX} characters, got {len(text)}")
    text = text.replace("\xa0", " ")  # Text copied from a web page may contain non-breaking spaces.
    # YAML forbids tabs only in indentation, but PyYAML also rejects them between and after values.
    text = re.sub(r"(?<=\S)[ \t]+", lambda spaces: " " * len(spaces[0]), text)
    try:
        _reject_aliases(text, source)
        node = yaml.compose(text, Loader=yaml.SafeLoader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        raise BadScenario(f"{source}:{mark.line + 1 if mark else 1}: not valid YAML: {error.problem or error.context}") from None
    except (yaml.YAMLError, RecursionError) as error:
        raise BadScenario(f"{source}: not valid YAML: {error}") from None
    if node is None:
        raise BadScenario(f"{source}: the file is empty; a scenario needs `name:`, `doc:`, and either `schedule:` or `random:`")
    return YamlValue(node, source)


def _reject_aliases(text: str, source: str) -> None:
    """Raises BadScenario if the document uses YAML aliases.

    Aliases are not supported for two reasons. An aliased value appears in several places but has only one line number to report in errors,
    and an alias can make a value contain itself.
    """
    for token in yaml.scan(text, Loader=yaml.SafeLoader):
        if isinstance(token, yaml.AliasToken):
            assert token.start_mark is not None, "the scanner gives every token a position"
            raise BadScenario(
                f"{source}:{token.start_mark.line + 1}: YAML aliases are not supported; replace `*{token.value}` with the full value"
            )
