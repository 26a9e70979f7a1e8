"""The tours of the manual print what their pages show. The tour of the README is a smoke test."""

import pytest

from tests.support.documentation.tours import TOURS, Tour, tour

__all__ = ["tour"]


@pytest.mark.parametrize("name", [name for name in TOURS if name != "README.md"])
def test_the_tour_prints_what_the_page_shows(name: str, tour: Tour) -> None:
    tour.follow(name)
