"""The record of the sequence numbers that are gone never claims a number that was not added."""

from hypothesis import given, strategies as st

from quorate.primitives.backends.zookeeper.gaps import Gaps

numbers = st.integers(0, 40)


@given(st.lists(st.tuples(numbers, numbers)), numbers, st.integers(0, 3))
def test_gaps_behave_as_a_set_and_only_lose_numbers_when_they_are_stored(ranges, below: int, count_max: int) -> None:
    gaps, stored, gone = Gaps(7), Gaps(7), set()
    for start, end in ranges:
        gaps.add(start, end)
        gone.update(range(start, end))
    stored.merge(gaps.encode(count_max))

    assert sorted(set(range(below)) - gone, reverse=True) == list(gaps.descending(below))
    assert min(set(range(42)) - gone) == gaps.lowest == stored.lowest
    assert set(stored.ranges) <= set(gaps.ranges)
    assert len(stored.ranges) <= count_max + 1


def test_data_about_another_folder_and_malformed_data_are_ignored() -> None:
    other, gaps = Gaps(8, foreign_count=2), Gaps(7)
    other.add(0, 5)
    for data in (other.encode(1), None, b"", b"\xff", b"[]", b'{"folder":7,"foreign":1,"gone":[[1]]}'):
        gaps.merge(data)

    assert Gaps(7) == gaps
