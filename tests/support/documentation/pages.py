"""The pages, and the blocks of code in them.

```console          `$ ` begins a command (a trailing `\\` continues it), the lines below are its output
```python           a program whose first line, `# name.py`, is the file that a later command runs; or part of a session, see test_sessions
<!-- varies -->     before a block: numbers, node names and the width of a table may differ
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from tests.support.paths import ROOT

PAGES = (
    *(ROOT / name for name in ("README.md", "README.zh-CN.md", "CHANGELOG.md", "CONTRIBUTING.md", "tests/README.md")),
    *sorted((ROOT / "docs").rglob("*.md")),
    *sorted((ROOT / "examples").glob("*/*.md")),
)
FENCE = re.compile(r"^(?P<varies><!-- varies -->\n+)?```(?P<language>\w*)\n(?P<body>.*?)^```$", re.DOTALL | re.MULTILINE)


class Block(NamedTuple):
    """One fenced block."""

    language: str
    body: str
    varies: bool


def blocks(text: str, *languages: str) -> Iterator[Block]:
    """Returns a page's blocks in order, optionally only those in the given languages."""
    for found in FENCE.finditer(text):
        if not languages or found["language"] in languages:
            yield Block(found["language"], found["body"], bool(found["varies"]))


def page(name: str) -> str:
    """The text of a page, named from the root."""
    return (ROOT / name).read_text("utf-8")


def rows(text: str) -> Iterator[list[str]]:
    """The cells of every row of every table."""
    for line in text.splitlines():
        if line.startswith("| "):
            yield [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]]
