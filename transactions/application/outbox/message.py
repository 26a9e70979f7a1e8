"""The outbox message and its encoding."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from secrets import token_hex

from quorate.clock import unix_ms
from quorate.cluster.wire.request_limits import exceeds
from quorate.errors import BadRequest, Refused

JSON = "application/json"
BYTES = "application/octet-stream"
SIZE_MAX = 1 << 20
"""The maximum size of a body, which is also the default limit of NATS. A message should refer to large data instead of carrying it."""
NAME_LENGTH_MAX = 255
"""The maximum length of a topic or a key."""
SAGA_TOPICS = ("quorate:saga-start", "quorate:saga-signal")
"""The reserved topics of durable sagas (sagas.py). There are two, so that starts that wait for space do not hold back signals."""
START_TOPIC, SIGNAL_TOPIC = SAGA_TOPICS


class MessageRejected(Refused, is_own=True):
    """The message itself is invalid and cannot be published.

    A publisher raises this error to distinguish a bad message from an outage. The message becomes a dead letter once it has failed as many
    times as the `attempts` argument of `Database.outbox` allows.
    """


@dataclass(frozen=True)
class OutboxMessage:
    """A message from the outbox, as it is passed to a publisher."""

    id: str
    """The message id, which is the same for every delivery. Pass it to `Database.is_first_delivery` to detect duplicates."""
    topic: str
    """The topic that was passed to `Outbox.send`."""
    data: bytes
    """The encoded body."""
    content_type: str = JSON
    """`application/json`, or `application/octet-stream` if the body was sent as bytes."""
    key: str | None = None
    """The ordering key. Messages with the same topic and key are published in order."""
    headers: Mapping[str, str] = field(default_factory=dict)
    """The headers that were passed to `Outbox.send`, and the trace context if the sender has configured OpenTelemetry."""

    @cached_property
    def body(self) -> object:
        """The body that was passed to `Outbox.send`. Accessing it raises `MessageRejected` if the stored bytes cannot be decoded."""
        try:
            return json.loads(self.data) if self.content_type == JSON else self.data
        except (ValueError, RecursionError) as error:
            raise MessageRejected(f"the body of message {self.id} cannot be decoded as JSON: {error}") from None


def new_id(suffix: str = "") -> str:
    """Returns a new message id, which begins with the current time. `suffix` replaces its last random digits."""
    return f"{unix_ms():012x}{token_hex(10 - len(suffix) // 2)}{suffix}"


def encode(body: object) -> tuple[bytes, str]:
    """Returns the encoded body and its content type."""
    if exceeds(body, SIZE_MAX):
        raise BadRequest(f"body must be at most {SIZE_MAX:,} bytes; store the data elsewhere and send a reference to it")
    if isinstance(body, bytes):
        data, content_type = body, BYTES
    else:
        try:
            data, content_type = json.dumps(body, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode(), JSON
        except (TypeError, ValueError, RecursionError) as error:
            raise BadRequest(f"body must be bytes or a JSON-serializable value: {error}") from None
    if len(data) > SIZE_MAX:
        raise BadRequest(f"body must be at most {SIZE_MAX:,} bytes, got {len(data):,}; store the data elsewhere and send a reference to it")
    return data, content_type


def encode_headers(headers: Mapping[str, str]) -> str:
    """Returns the headers as a JSON object in ASCII."""
    return json.dumps(dict(headers))


def decode_headers(stored: str) -> Mapping[str, str] | None:
    """Decodes stored headers. Returns None if they are invalid, for example because the database truncated them."""
    try:
        headers = json.loads(stored)
    except ValueError, RecursionError:
        return None
    return headers if isinstance(headers, dict) else None
