"""The ZooKeeper backend orders contenders correctly when sequence numbers wrap around."""

from quorate.primitives.backends.zookeeper.queue import in_order


def test_znodes_stay_ordered_when_sequence_numbers_wrap_around() -> None:
    queue = [f"{'0' * 32}-{number}" for number in ("2147483646", "2147483647", "-2147483648", "-2147483647")]

    assert queue == in_order(queue[::-1], 2147483647) == in_order(queue[::-1], -2147483647) == in_order(queue[::-1])
