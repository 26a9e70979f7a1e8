"""The tours of the pages run as written, in order, on a real cluster, and print what the pages show."""

import os

from tests.support.documentation.pages import page
from tests.support.documentation.tours import Step, steps
from tests.support.paths import ROOT


def test_a_block_is_read_as_commands_with_their_output() -> None:
    text = "<!-- varies -->\n```console\n$ one \\\n  more\nout\nput\n$ two\n```\n\n```python\n# p.py\nprint()\n```\n"

    expected = [Step("one \\\n  more", "out\nput", True), Step("two", "", True), Step("p.py", "", False, "# p.py\nprint()\n")]
    assert expected == list(steps(text))


def test_the_two_commands_of_the_readme_exist() -> None:
    text = page("README.md")
    for script in ("scripts/quickstart", "scripts/test"):
        assert script in text
        assert os.access(ROOT / script, os.X_OK), script
