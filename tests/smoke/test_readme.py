"""The tour of the README prints what the README shows."""

from tests.support.documentation.tours import Tour, tour

__all__ = ["tour"]


def test_the_tour_prints_what_the_readme_shows(tour: Tour) -> None:
    tour.follow("README.md")
