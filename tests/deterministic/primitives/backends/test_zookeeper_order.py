"""The ZooKeeper backend orders contenders correctly when sequence numbers wrap around."""

from quorate.primitives.backends.zookeeper.queue import in_order


def test_nodes_are_in_order_when_their_numbers_begin_anew() -> None:
    queue = [f"{'0' * 32}-{number}" for number in ("2147483646", "2147483647", "-2147483648", "-2147483647")]

    assert queue == in_order(queue[::-1], 2147483647) == in_order(queue[::-1], -2147483647) == in_order(queue[::-1])
