"""The publisher for NATS JetStream, which drops duplicates within its duplicate window (two minutes by default)."""

import re
from collections.abc import Mapping

lazy import nats
lazy import nats.errors
lazy from nats.aio.client import Client
lazy from nats.js.errors import APIError, NoStreamResponseError

from quorate.errors import Unavailable
from quorate.transactions.application.outbox.message import MessageRejected, OutboxMessage
from quorate.transactions.application.outbox.publisher import Broker

OPTIONS = {"allow_reconnect": False, "max_reconnect_attempts": 1, "reconnect_time_wait": 0.1}
"""The connection options, which disable the client's retries.

The relay does its own retries. With the default options, one connection attempt would take two minutes.
"""
EMPTY_HEADER_BLOCK = b"NATS/1.0\r\n\r\n"
HEADER_NAME = re.compile(r"[^\x00-\x20:\x7f]+")
LINE_BREAKS = str.maketrans("\r\n", "  ")
STREAM_STATE_ERRORS = (10002, 10109)
"""The JetStream error codes that have status 400 but are caused by the stream, not the message: "account limits exceeded" and "stream
sealed".
"""


class JetStream(Broker["Client"]):
    """Publishes outbox messages to NATS JetStream. It requires the `nats` extra.

    The topic is used as the subject, and the message id as `Nats-Msg-Id`. While no stream accepts the subject, the message stays in the
    outbox and is retried.

    Args:
        url: The URL of the NATS server, such as `nats://127.0.0.1:4222`.

    Raises:
        ModuleNotFoundError: If nats-py is not installed.
    """

    label = "NATS"
    """The name of the broker in error messages.

    :meta private:
    """
    library = ("nats", "nats-py", "nats")
    """The client library's module name, its package name, and the Quorate extra that installs it.

    :meta private:
    """

    async def publish(self, topic: str, message: OutboxMessage) -> None:
        """Publishes a message and waits for the stream's acknowledgement.

        Args:
            topic: The subject.
            message: The message.

        Raises:
            MessageRejected: If the subject, the headers or the size of the message is invalid.
            Unavailable: If NATS is unreachable, no stream accepts the subject, or the stream cannot store messages.
        """
        headers = _headers(message)
        client = await self.connection()
        _check(topic, headers, len(message.data), client.max_payload)
        try:
            await client.jetstream().publish(topic, message.data, headers=headers)
        except NoStreamResponseError:
            raise Unavailable(f"no JetStream stream accepts the subject {topic!r}, or the stream's server is down") from None
        except APIError as error:
            if error.code == 400 and error.err_code not in STREAM_STATE_ERRORS:
                raise MessageRejected(f"JetStream rejected the message: {error.description}") from None
            raise Unavailable(f"JetStream cannot store messages: {error.description}") from None
        except (nats.errors.BadHeaderError, nats.errors.BadSubjectError) as error:
            raise MessageRejected(str(error)) from None
        except nats.errors.Error as error:
            # The server reports a missing permission separately, and lets the request time out.
            reason = f"{error}; the connection's last error was {client.last_error}" if client.last_error else error
            raise Unavailable(f"NATS did not confirm the message: {reason}") from None

    async def _connect(self) -> Client:
        return await nats.connect(self._url, **OPTIONS, error_cb=_ignore)

    def _is_lost(self, connection: Client) -> bool:
        return connection.is_closed

    async def _disconnect(self, connection: Client) -> None:
        await connection.close()


def _headers(message: OutboxMessage) -> dict[str, str]:
    """Returns headers as they are sent: line breaks in a value become spaces. An invalid name raises MessageRejected."""
    own = {"Nats-Msg-Id": message.id, "Content-Type": message.content_type}
    headers = {}
    # The server searches the header block for the first occurrence of a name, even inside a value, so the id comes first.
    for name, value in (own | {str(name).strip(): value for name, value in message.headers.items()} | own).items():
        if not isinstance(value, str):
            raise MessageRejected(f"NATS header {name!r} must be a string, got {value!r:.80}")
        if HEADER_NAME.fullmatch(name):
            headers[name] = value.strip().translate(LINE_BREAKS)
        elif name:
            raise MessageRejected(f"{name!r:.80} is not a valid NATS header name, because it contains a colon, space or control character")
    return headers


def _check(subject: str, headers: Mapping[str, str], body_size: int, size_max: int) -> None:
    """Raises MessageRejected for a message that the server would ignore, or that would make the server close the shared connection."""
    if not all(subject.split(".")) or any(character in subject for character in " \t\r\n"):
        raise MessageRejected(f"{subject!r} is not a valid NATS subject, because it contains whitespace or an empty token")
    size = len(EMPTY_HEADER_BLOCK) + body_size
    for name, value in headers.items():
        try:
            size += len(f"{name}: {value}\r\n".encode())
        except UnicodeEncodeError as error:
            raise MessageRejected(f"NATS header {name!r} cannot be encoded: {error}") from None
    if size > size_max:
        raise MessageRejected(f"the message is {size:,} bytes including its headers, but the max_payload of NATS is {size_max:,}")


async def _ignore(error: Exception) -> None:
    """Ignores an error that the NATS client reports through its callback. Nothing is lost, because the client also raises the error and the
    relay then logs it.
    """
