"""Type-checks the Python examples of the README and the guides, so that they agree with the annotations of the API.

A block whose first line is `# name.py` becomes that module. The other blocks of a page become one module, because they build on each
other. Every line keeps its number, so an error names the line of the page.
"""

import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent

ROOT = Path(__file__).resolve().parents[1]
PACKAGE = "guide_examples"
"""The package whose mypy options pyproject.toml relaxes."""
BLOCK = re.compile(r"^( *)```python\n(?P<code>.*?)^\1```$", re.MULTILINE | re.DOTALL)
FILE_NAME = re.compile(r"# (?:[\w/]+/)?(\w+)\.py\b")
ASSUMED = {"client": "Client", "coordinator": "transactions.Coordinator"}
"""The types of the names that an excerpt may use without defining them."""


def modules_of(text: str) -> Iterator[tuple[str, str]]:
    """Yields the name and the source of each module of a page."""
    modules: dict[str, list[str]] = {}
    for block in BLOCK.finditer(text):
        code = dedent(block["code"])
        name = named[1] if (named := FILE_NAME.match(code)) else "excerpts"
        if named and name in modules:  # The block is a new version of the file.
            modules[f"{name}_{len(modules)}"] = modules.pop(name)
        lines = modules.setdefault(name, [])
        lines += [""] * (text.count("\n", 0, block.start("code")) - len(lines)) + code.splitlines()
    api = "quorate.sync" if "from quorate.sync" in text or "from quorate.django" in text else "quorate"
    for name, lines in modules.items():
        source = "\n".join(lines)
        undefined = [each for each in ASSUMED if not re.search(rf"\b{each} =|(as|import) [\w, ]*\b{each}\b", source)]
        yield name, "; ".join([f"import {api}.transactions", *(f"{each}: {api}.{ASSUMED[each]}" for each in undefined)]) + source + "\n"


def main() -> int:
    pages = [ROOT / "README.md", *sorted(ROOT.glob("docs/start/*.md")), *sorted(ROOT.glob("docs/guides/**/*.md"))]
    with tempfile.TemporaryDirectory() as folder:
        package = Path(folder, PACKAGE)
        for number, page in enumerate(pages):
            (package / f"page{number}").mkdir(parents=True)
            modules = {"__init__": "", **dict(modules_of(page.read_text("utf-8")))}
            for name, source in modules.items():
                local = re.sub(rf"\bfrom ({'|'.join(modules)}) import", r"from .\1 import", source)
                (package / f"page{number}/{name}.py").write_text(local, "utf-8")
        (package / "__init__.py").touch()
        done = subprocess.run([sys.executable, "-m", "mypy", package], cwd=ROOT, capture_output=True, text=True)
    report = re.sub(
        rf"^\S*{PACKAGE}/page(\d+)/\w+\.py", lambda at: str(pages[int(at[1])].relative_to(ROOT)), done.stdout, flags=re.MULTILINE
    )
    print(report + done.stderr, end="")
    return done.returncode


if __name__ == "__main__":
    sys.exit(main())
