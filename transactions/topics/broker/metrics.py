"""What /metrics tells of topics. Every node has the same log, so every node tells the same, but for its own count of messages."""

from collections.abc import Iterator, Mapping
from itertools import islice

from quorate.cluster.http.samples import Sample
from quorate.transactions.topics.broker.machine import TopicsMachine

SHOWN_MAX = 200
"""Topics of which the metrics tell."""
GAUGES = {
    "quorate_topics_bytes": "memory that all topics take, of 256 MiB",
    "quorate_topics_held_transactions": "transactions whose messages wait for the decision",
    "quorate_topics_oldest_held_seconds": "age of the oldest messages that wait for the decision of their transaction",
    "quorate_topics_messages": "messages that are kept, by topic",
    "quorate_topics_backlog": "messages that a group has not done",
    "quorate_topics_dead_letters": "messages that a group could not consume, and that wait for an operator",
}
PUBLISHED = "quorate_topics_published"
PUBLISHED_HELP = "messages published since this node started"


def samples(machine: TopicsMachine, unix_ms: int) -> Iterator[Sample]:
    yield _gauge("bytes", machine.bytes)
    yield _gauge("held_transactions", len(machine.held))
    oldest = next(iter(machine.held.values()), None)
    yield _gauge("oldest_held_seconds", max(0, unix_ms - oldest.held_ms) / 1000 if oldest is not None else 0)
    for topic in islice(machine.topics.values(), SHOWN_MAX):
        yield _gauge("messages", len(topic.messages), {"topic": topic.name})
        for name, group in topic.groups.items():
            labels = {"topic": topic.name, "consumers": name}
            yield _gauge("backlog", group.backlog(topic.next), labels)
            yield _gauge("dead_letters", len(group.dead), labels)
    yield Sample(PUBLISHED, "counter", PUBLISHED_HELP, {}, machine.published_count)


def _gauge(name: str, value: float, labels: Mapping[str, str] | None = None) -> Sample:
    full = f"quorate_topics_{name}"
    return Sample(full, "gauge", GAUGES[full], labels or {}, value)
