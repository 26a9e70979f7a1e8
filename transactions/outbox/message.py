"""A message of the local message table."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from quorate.cluster.wire.request_limits import exceeds
from quorate.errors import BadRequest, Refused

JSON = "application/json"
BYTES = "application/octet-stream"
SIZE_MAX = 1 << 20
"""Of a body: NATS takes no more by default. A message names data, it does not carry it."""
NAME_LENGTH_MAX = 255
"""Of a topic and a key."""


class MessageRejected(Refused):
    """Raised by a publisher when the message itself is at fault. The message becomes a dead letter after the outbox's `attempts`."""


@dataclass(frozen=True)
class OutboxMessage:
    id: str
    """The same for every delivery: `Database.first` knows by it what a consumer has done already."""
    topic: str
    data: bytes
    """The body as it travels."""
    content_type: str = JSON
    key: str | None = None
    """Messages of one topic and key are published in order."""
    headers: Mapping[str, str] = field(default_factory=dict)

    @cached_property
    def body(self) -> object:
        """The body that was passed to `send`. Raises MessageRejected if the stored bytes cannot be decoded."""
        try:
            return json.loads(self.data) if self.content_type == JSON else self.data
        except (ValueError, RecursionError) as error:
            raise MessageRejected(f"the body of message {self.id} cannot be decoded as JSON: {error}") from None


def encode(body: object) -> tuple[bytes, str]:
    """A body as bytes, and their content type."""
    if exceeds(body, SIZE_MAX):
        raise BadRequest(f"a message's body has at most {SIZE_MAX:,} bytes: send a key to the data")
    if isinstance(body, bytes):
        data, content_type = body, BYTES
    else:
        try:
            data, content_type = json.dumps(body, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode(), JSON
        except (TypeError, ValueError, RecursionError) as error:
            raise BadRequest(f"a message's body is bytes, or what JSON can hold: {error}") from None
    if len(data) > SIZE_MAX:
        raise BadRequest(f"a message's body has at most {SIZE_MAX:,} bytes, not {len(data):,}: send a key to the data")
    return data, content_type


def encode_headers(headers: Mapping[str, str]) -> str:
    """Returns the headers as a JSON object in ASCII."""
    try:
        return json.dumps(dict(headers))
    except (TypeError, ValueError, RecursionError) as error:
        raise BadRequest(f"a message's headers must map strings to strings: {error}") from None


def decode_headers(stored: str) -> Mapping[str, str] | None:
    """Returns None for headers that cannot be decoded, for example because the database truncated them."""
    try:
        headers = json.loads(stored)
    except (ValueError, RecursionError):
        return None
    return headers if isinstance(headers, dict) else None
