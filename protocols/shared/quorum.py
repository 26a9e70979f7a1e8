"""Quorum arithmetic. Any two majorities of the same set have a member in common."""

from collections.abc import Iterable, Mapping


def majority(count: int) -> int:
    """Returns the size of a majority of `count` voters."""
    return count // 2 + 1


def reached(values: list[int]) -> int:
    """Returns the highest value that a majority has reached. `values` has one item per voter, and this function sorts it in place."""
    assert values, "a quorum needs at least one voter"
    values.sort()
    # In ascending order, this element and those after it are exactly a majority, and none of them is smaller.
    return values[(len(values) - 1) // 2]


def granted_count(votes: Mapping[str, int], voters: Iterable[str]) -> int:
    """Returns the number of voters that granted the request. Duplicate responses count once."""
    return sum(1 for voter in voters if votes.get(voter, 0) > 0)
