"""Publishes to Kafka from a process of its own, and exits without closing the publisher. Usage: kafka_program.py SCENARIO SERVERS"""

import sys

if sys.argv[1] == "gevent":
    from gevent import monkey

    monkey.patch_all()

import asyncio
import gc
import os

from quorate.transactions import Kafka, OutboxMessage

thread_count = len(os.listdir("/proc/self/task"))
publisher = Kafka(sys.argv[2])
assert thread_count == len(os.listdir("/proc/self/task"))
assert "confluent_kafka" not in sys.modules


async def publish(who: str) -> None:
    await asyncio.gather(*(publisher.publish("orders", OutboxMessage(who, "orders", who.encode())) for _ in range(20)))


asyncio.run(publish("before"))
if sys.argv[1] == "fork":
    if not (pid := os.fork()):
        gc.collect()
        asyncio.run(publish("child"))
        asyncio.run(publisher.close())
        sys.exit()  # The interpreter finalizes everything that the child has inherited.
    assert 0 == os.waitpid(pid, 0)[1]
if sys.argv[1] == "gevent":
    asyncio.run(publisher.close())
asyncio.run(publish("after"))
