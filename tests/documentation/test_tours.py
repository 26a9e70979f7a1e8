"""The tours of the pages run as they stand, in their order, on a real cluster, and print what the pages show."""

import os
import re

import pytest

from tests.documentation.pages import page
from tests.documentation.tours import TOURS, Step, Tour, shape, steps, tour
from tests.support.paths import ROOT

__all__ = ["tour"]


def test_a_block_is_read_as_commands_with_their_output() -> None:
    text = "<!-- varies -->\n```console\n$ one \\\n  more\nout\nput\n$ two\n```\n\n```python\n# p.py\nprint()\n```\n"

    expected = [Step("one \\\n  more", "out\nput", True), Step("two", "", True), Step("p.py", "", False, "# p.py\nprint()\n")]
    assert expected == list(steps(text))


@pytest.mark.process
@pytest.mark.parametrize("name", TOURS)
def test_the_tour_prints_what_the_page_shows(name: str, tour: Tour) -> None:
    done = 0
    for step in steps(page(name)):
        if step.program:
            (tour.folder / step.command).write_text(step.program, "utf-8")
            continue
        output = tour.run(step.command)
        done += 1
        tour.environment.update(re.findall(r"export (\w+)=(\S+)", output))
        if step.varies:
            assert shape(step.output) == shape(output), step.command
        else:
            assert step.output == output, step.command

    assert done


def test_the_two_commands_of_the_readme_exist() -> None:
    text = page("README.md")
    for script in ("scripts/quickstart", "scripts/test"):
        assert script in text
        assert os.access(ROOT / script, os.X_OK), script
