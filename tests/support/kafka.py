"""librdkafka's mock cluster, which speaks Kafka's protocol on loopback ports, controlled through its C API (rdkafka_mock.h)."""

import ctypes
from collections.abc import Iterator
from ctypes import POINTER, byref, c_char_p, c_int, c_int16, c_size_t, c_void_p
from functools import cache
from pathlib import Path
from secrets import token_hex

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, KafkaError, Message, TopicPartition

from tests.support.waiting import PATIENCE_S

BROKER_IDS = (1, 2, 3)
PRODUCE, INIT_PRODUCER_ID = 0, 22
"""The API keys of two kinds of request."""


@cache
def _library() -> ctypes.CDLL:
    """The copy of librdkafka that confluent_kafka has loaded."""
    paths = (line.split(maxsplit=5)[-1] for line in Path("/proc/self/maps").read_text().splitlines())
    library = ctypes.CDLL(next(path for path in paths if "librdkafka" in path))
    library.rd_kafka_conf_new.restype = library.rd_kafka_new.restype = library.rd_kafka_mock_cluster_new.restype = c_void_p
    library.rd_kafka_mock_cluster_bootstraps.restype = c_char_p
    library.rd_kafka_mock_get_requests.restype = POINTER(c_void_p)
    library.rd_kafka_mock_request_api_key.restype = c_int16
    return library


class MockKafka:
    """Three brokers. A partition keeps only its last 5 MB, and the brokers check neither records nor sequence numbers."""

    def __init__(self) -> None:
        library = _library()
        settings = c_void_p(library.rd_kafka_conf_new())
        library.rd_kafka_conf_set(settings, b"log_level", b"0", None, c_size_t(0))
        self._handle = c_void_p(library.rd_kafka_new(0, settings, None, c_size_t(0)))
        self._cluster = c_void_p(library.rd_kafka_mock_cluster_new(self._handle, len(BROKER_IDS)))
        self.servers: str = self._call("cluster_bootstraps").decode()
        self._call("start_request_tracking")

    def _call(self, name: str, *arguments: object):
        return getattr(_library(), f"rd_kafka_mock_{name}")(self._cluster, *arguments)

    def close(self) -> None:
        self._call("cluster_destroy")
        _library().rd_kafka_destroy(self._handle)

    def create_topic(self, topic: str, partition_count: int = 1) -> None:
        assert 0 == self._call("topic_create", topic.encode(), partition_count, len(BROKER_IDS))

    def set_leader(self, topic: str, partition: int, broker_id: int) -> None:
        assert 0 == self._call("partition_set_leader", topic.encode(), partition, broker_id)

    def set_topic_error(self, topic: str, error: int) -> None:
        """Makes metadata responses report the error for the topic."""
        self._call("topic_set_error", topic.encode(), error)

    def fail_produce_requests(self, *errors: int) -> None:
        """Answers the next produce requests with these errors, one each."""
        self._call("push_request_errors_array", c_int16(PRODUCE), c_size_t(len(errors)), (c_int * len(errors))(*errors))

    def clear_produce_errors(self) -> None:
        self._call("clear_request_errors", c_int16(PRODUCE))

    def delay_responses(self, delay_ms: int) -> None:
        for broker_id in BROKER_IDS:
            assert 0 == self._call("broker_set_rtt", broker_id, delay_ms)

    def take_down(self, *broker_ids: int) -> None:
        for broker_id in broker_ids or BROKER_IDS:
            assert 0 == self._call("broker_set_down", broker_id)

    def bring_up(self, *broker_ids: int) -> None:
        for broker_id in broker_ids or BROKER_IDS:
            assert 0 == self._call("broker_set_up", broker_id)

    def request_count(self, api_key: int) -> int:
        count = c_size_t()
        requests = self._call("get_requests", byref(count))
        keys = [_library().rd_kafka_mock_request_api_key(c_void_p(requests[index])) for index in range(count.value)]
        _library().rd_kafka_mock_request_destroy_array(requests, count)
        return keys.count(api_key)


def consume(servers: str, topic: str) -> list[Message]:
    """Reads every record of a topic with a real consumer."""
    settings = {"bootstrap.servers": servers, "group.id": token_hex(4), "enable.partition.eof": True, "enable.auto.commit": False}
    consumer = Consumer({**settings, "fetch.wait.max.ms": 10})
    try:
        unfinished = set(consumer.list_topics(topic, PATIENCE_S).topics[topic].partitions)
        consumer.assign([TopicPartition(topic, partition, OFFSET_BEGINNING) for partition in unfinished])
        records = []
        while unfinished:
            record = consumer.poll(PATIENCE_S)
            assert record is not None, f"partitions {unfinished} did not answer"
            if record.error() is None:
                records.append(record)
            else:
                assert KafkaError._PARTITION_EOF == record.error().code(), record.error()
                unfinished.discard(record.partition())
        return records
    finally:
        consumer.close()


@pytest.fixture
def kafka_server() -> Iterator[MockKafka]:
    cluster = MockKafka()
    yield cluster
    cluster.close()
