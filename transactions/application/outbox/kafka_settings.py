"""The librdkafka settings of the Kafka publisher: its defaults, the values that its guarantees require, and the credentials to hide.

The names are those of CONFIGURATION.md in librdkafka.
"""

import logging
from collections.abc import Mapping
from typing import Any, NamedTuple

from quorate.errors import BadRequest
from quorate.inputs.arguments import require
from quorate.transactions.application.outbox.message import SIZE_MAX

DEFAULTS: Mapping[str, object] = {
    "enable.idempotence": True,
    "acks": "all",
    # Java producers and Kafka Streams hash keys with murmur2. librdkafka's default, CRC32, would put the same key in another partition.
    "partitioner": "murmur2_random",
    # This is well below half of the default lease, after which the relay would cancel the attempt without learning the cause.
    "message.timeout.ms": 10_000,
    # A missing topic is reported only after this time, so with a value above the message timeout it would look like an outage.
    "topic.metadata.propagation.max.ms": 2_000,
    # librdkafka remembers that a topic was forbidden until the next refresh, which is five minutes away by default.
    "topic.metadata.refresh.interval.ms": 10_000,
    # The relay waits for each acknowledgement before it sends the next message with the same key, so any delay limits the rate per key.
    "linger.ms": 0,
    "socket.nagle.disable": True,
    # The largest body fits together with its headers, so that the limit of the topic decides.
    "message.max.bytes": 2 * SIZE_MAX,
    "logger": logging.getLogger("quorate.kafka"),
}


class Restriction(NamedTuple):
    allowed: tuple[str, ...]
    """The allowed values in lower case. If there are none, the setting must be omitted."""
    reason: str


_ACKS = Restriction(("all", "-1"), "a message is deleted from the outbox as soon as Kafka acknowledges it")
_SERVERS = Restriction((), "the brokers are given by the first argument")
_CALLBACK = Restriction((), "the publisher installs its own callback")
_IN_FLIGHT = Restriction(("1", "2", "3", "4", "5"), "the idempotent producer cannot keep more requests in order")
_KEYED_PARTITIONERS = ("murmur2_random", "murmur2", "consistent_random", "consistent", "fnv1a_random", "fnv1a")
RESTRICTIONS = {
    "acks": _ACKS,
    "request.required.acks": _ACKS,
    "bootstrap.servers": _SERVERS,
    "metadata.broker.list": _SERVERS,
    "error_cb": _CALLBACK,
    "on_delivery": _CALLBACK,
    "max.in.flight": _IN_FLIGHT,
    "max.in.flight.requests.per.connection": _IN_FLIGHT,
    "enable.idempotence": Restriction(("true", "1"), "retries would otherwise duplicate and reorder messages"),
    "partitioner": Restriction(_KEYED_PARTITIONERS, "messages with the same key stay in order only within one partition"),
    "transactional.id": Restriction((), "the publisher does not use Kafka transactions"),
    "delivery.report.only.error": Restriction(("false", "0"), "the publisher waits for the report of every message"),
    "enable.gapless.guarantee": Restriction(("false", "0"), "one bad message would make all other messages in flight fail"),
    "default.topic.config": Restriction((), "topic settings belong directly in settings"),
}
SECRET_NAME_PARTS = ("password", "passphrase", "secret", "key.pem", "oauthbearer.config", "jaas.config")


def producer_settings(servers: str, settings: Mapping[str, object]) -> dict[str, Any]:
    """Returns the complete settings of a producer. Raises BadRequest if the arguments are invalid or would break a guarantee."""
    if not isinstance(servers, str) or not servers.strip() or "@" in servers:  # The error omits the value, which may contain a password.
        raise BadRequest('servers must be a string such as "kafka1:9092,kafka2:9092", without credentials; pass those in settings')
    require(isinstance(settings, Mapping), "settings", "a dictionary", type(settings))
    for name, value in settings.items():
        restriction = RESTRICTIONS.get(name.removeprefix("topic."))  # librdkafka accepts this prefix for any topic setting.
        if restriction is None or str(value).lower() in restriction.allowed:
            continue
        if not restriction.allowed:
            raise BadRequest(f"settings must not contain {name!r}, because {restriction.reason}")
        raise BadRequest(f"settings[{name!r}] must be {' or '.join(restriction.allowed)}, got {value!r}, because {restriction.reason}")
    # librdkafka applies settings in order, so a user's setting also overrides a default that has another name for the same property.
    return {"bootstrap.servers": servers, **DEFAULTS, **settings}


class Redactor:
    """Removes the credentials in a producer's settings from text. librdkafka quotes some of them when it cannot parse them."""

    def __init__(self, settings: Mapping[str, object]) -> None:
        secrets = {str(value) for name, value in settings.items() if value and any(part in name for part in SECRET_NAME_PARTS)}
        secrets.update(str(settings.get("sasl.oauthbearer.config") or "").split())  # An error may quote only some of its fields.
        self._secrets = sorted(secrets, key=len, reverse=True)

    def redact(self, text: str) -> str:
        for secret in self._secrets:
            text = text.replace(secret, "[redacted]")
        return text
