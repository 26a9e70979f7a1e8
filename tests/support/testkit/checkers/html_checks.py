"""Parses generated HTML and checks its structure, escaping and colour contrast."""

import re
from collections.abc import Iterable
from html.parser import HTMLParser

TEXT_CONTRAST = 4.5
"""WCAG 2.1, 1.4.3: the minimum contrast of text."""
VOID = frozenset({"meta", "br", "input"})
EVIL = "</script></style></title><script>alert(1)</script><img src=x onerror=alert(1)>\"'{{ 7 * 7 }}"


class Reader(HTMLParser):
    """Parses the elements of a page, and fails on an unmatched closing tag."""

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.tags: list[str] = []
        self.attributes: list[tuple[str, str, str]] = []
        self.ids: list[str] = []
        self.words: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)
        self.attributes += [(tag, name, value or "") for name, value in attrs]
        self.ids += [value or "" for name, value in attrs if name == "id"]
        if tag not in VOID:
            self.open.append(tag)

    def handle_endtag(self, tag: str) -> None:
        assert tag == self.open.pop()

    def handle_data(self, data: str) -> None:
        if self.open and self.open[-1] not in ("script", "style"):
            self.words.append(data)


def read(text: str) -> Reader:
    reader = Reader()
    reader.feed(text)
    reader.close()
    assert [] == reader.open
    return reader


def luminance(color: str) -> float:
    """WCAG 2.1, relative luminance of #rrggbb."""
    parts = [int(color[index : index + 2], 16) / 255 for index in (1, 3, 5)]
    linear = [part / 12.92 if part <= 0.03928 else ((part + 0.055) / 1.055) ** 2.4 for part in parts]
    return 0.2126 * linear[0] + 0.7152 * linear[1] + 0.0722 * linear[2]


def faint(style: str, scheme: int, pairs: Iterable[tuple[str, str]]) -> list[tuple[str, str, float]]:
    """Returns the (text, background) colour pairs with too little contrast. The scheme is 0 for light and 1 for dark."""
    roots = re.findall(r":root \{(.*?)\}", style, re.DOTALL)
    colors = dict(re.findall(r"--([\w-]+): (#\w{6})", " ".join(roots[scheme::2])))

    def contrast(ink: str, ground: str) -> float:
        low, high = sorted(map(luminance, (colors[ink], colors[ground])))
        return (high + 0.05) / (low + 0.05)

    return [(ink, ground, round(contrast(ink, ground), 1)) for ink, ground in pairs if contrast(ink, ground) < TEXT_CONTRAST]
