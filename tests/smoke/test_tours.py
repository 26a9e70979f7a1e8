"""The tours of the README and the manual print what their pages show."""

import re

import pytest

from tests.support.documentation.pages import page
from tests.support.documentation.tours import TOURS, Tour, shape, steps, tour

__all__ = ["tour"]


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
