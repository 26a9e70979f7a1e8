"""The Kafka publisher refuses unsafe settings where it is declared. None of these tests creates a producer."""

import sys

import pytest

from quorate.errors import BadRequest
from quorate.transactions import Kafka
from quorate.transactions.application.outbox.kafka_settings import producer_settings

SERVERS = "127.0.0.1:9092"


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("acks", 1),
        ("request.required.acks", "0"),
        ("enable.idempotence", False),
        ("partitioner", "random"),
        ("topic.partitioner", "random"),
        ("default.topic.config", {"partitioner": "random"}),
        ("max.in.flight", 6),
        ("transactional.id", "shop"),
        ("delivery.report.only.error", True),
        ("enable.gapless.guarantee", "true"),
        ("bootstrap.servers", SERVERS),
        ("error_cb", print),
    ],
)
def test_a_setting_that_would_break_a_guarantee_is_refused(name: str, value: object) -> None:
    with pytest.raises(BadRequest, match=f"'{name}'.*because"):
        Kafka(SERVERS, settings={name: value})


def test_other_settings_are_passed_on_and_override_the_defaults() -> None:
    given = {"acks": -1, "enable.idempotence": True, "partitioner": "consistent_random", "sasl.password": "hunter2", "linger.ms": 5}
    assert given.items() <= producer_settings(SERVERS, given).items()


def test_all_in_sync_replicas_acknowledge_by_default() -> None:
    assert "all" == producer_settings(SERVERS, {})["acks"]


@pytest.mark.parametrize("servers", ["", None, [SERVERS], f"shop:hunter2@{SERVERS}"])
def test_invalid_servers_are_refused_without_revealing_a_password(servers: str) -> None:
    with pytest.raises(BadRequest, match=r"(servers|URL of Kafka) must be") as raised:
        Kafka(servers)
    assert "hunter2" not in str(raised.value)


def test_the_error_for_a_missing_library_names_the_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "confluent_kafka", None)
    with pytest.raises(ModuleNotFoundError, match=r"requires confluent-kafka.*\[kafka\]"):
        Kafka(SERVERS)
