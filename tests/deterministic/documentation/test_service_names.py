"""Every example names its service, because readers copy examples into programs that are deployed more than once."""

import re

from tests.support.paths import ROOT

CALL = re.compile(r"(?<!class )\bCoordinator\((?:[^()]|\([^()]*\))*\)")
DJANGO_SETTING = re.compile(r"\bQUORATE = \{(?:[^\n]*\}$|.*?^ *\})", re.DOTALL | re.MULTILINE)


def test_every_example_names_its_service() -> None:
    whole = [path for folder in ("docs", "examples", "scripts") for kind in ("md", "py") for path in (ROOT / folder).rglob(f"*.{kind}")]
    texts = {path: path.read_text() for path in (ROOT / "README.md", *whole)}
    for path in (path for folder in ("cli", "integrations", "quorate", "transactions") for path in (ROOT / folder).rglob("*.py")):
        texts[path] = "\n".join(path.read_text().split('"""')[1::2])

    for pattern, name in (CALL, "service="), (DJANGO_SETTING, '"SERVICE"'):
        found = [(path, example) for path, text in texts.items() for example in pattern.findall(text)]
        assert found
        assert [] == [(path, example) for path, example in found if name not in example]
