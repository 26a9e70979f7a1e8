"""A message counts as in transit only until it has arrived, because engines retransmit nothing in the meantime."""

import asyncio
from itertools import count
from types import SimpleNamespace

from msgpack import unpackb

from quorate.cluster.peers.delivery import BACKLOG_BYTES, CHECK_S, Delivery


async def test_the_small_frames_at_the_end_of_a_backlog_are_reported_without_further_traffic():
    def report(frame):
        asyncio.get_running_loop().call_later(0.01, delivery.on_report, unpackb(frame)[2][0])

    delivery = Delivery(SimpleNamespace(received_bytes=count(1).__next__), report, patience_s=10)
    for size in 2 * BACKLOG_BYTES, 20:
        delivery.sent_bytes += size
        delivery.on_sent("default")
    assert delivery.is_in_transit("default")
    await asyncio.sleep(5 * CHECK_S)
    delivery.close()

    assert not delivery.is_in_transit("default")
