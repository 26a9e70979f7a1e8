"""Authenticated encryption of packets, with the keys of a file: the first encrypts, all decrypt.

    packet    MARK, salt, AES-256-GCM of (unix time in ms, data)

Each packet has a key of its own, derived from the file's key and the random salt: a large gossip sends more packets than one GCM key with
random nonces allows. Against replay, a member takes a packet once, and only within AGE_MS_MAX of its time. Within that time a copy can
still be sent to another member, which the protocol takes as it takes any late duplicate.
"""

import hmac
import os
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from quorate.clock import unix_ms
from quorate.errors import BadRequest
from quorate.inputs.files import TEXT_BYTES_MAX, expand_path, read_bytes, read_lines
from quorate.logs import program_logger

MARK = b"\xc1"
"""No msgpack value begins with this byte, so no unencrypted packet does."""
KEY_BYTES = 32
SALT_BYTES = 16
NONCE = bytes(12)
"""A derived key is used once."""
TIME_BYTES = 8
AGE_MS_MAX = 300_000
"""How far the clocks of two members may differ; Kerberos allows as much."""
PLAIN = b"plain"
"""In the place of a key: no encryption. For turning it on while the members run."""
CREATE = "make one with `openssl rand -base64 32`"


class Keyring:
    """The keys of one file. BadRequest if it cannot be used."""

    def __init__(self, path: str | os.PathLike[str], *, unix_ms: Callable[[], int] = unix_ms) -> None:
        self._path = path
        self._unix_ms = unix_ms
        self._keys = _read_keys(path)
        self._problem = ""
        self._seen: dict[int, set[bytes]] = {}
        """Salts of the packets that were taken, by their time in periods of AGE_MS_MAX."""

    def reload(self) -> None:
        """A file that cannot be used changes nothing, and is logged once."""
        try:
            keys = _read_keys(self._path)
        except BadRequest as error:
            if error.message != self._problem:
                program_logger().warning("gossip keeps its old keys", reason=error.message)
            self._problem = error.message
            return
        if keys != self._keys:
            program_logger().info("gossip has new keys", count=len(keys))
        self._keys, self._problem = keys, ""

    def encrypt(self, data: bytes) -> bytes:
        if self._keys[0] == PLAIN:
            return data
        salt = os.urandom(SALT_BYTES)
        return MARK + salt + _cipher(self._keys[0], salt).encrypt(NONCE, self._unix_ms().to_bytes(TIME_BYTES) + data, None)

    def decrypt(self, packet: bytes) -> bytes:
        """ValueError says why it is refused."""
        if not packet.startswith(MARK):
            if PLAIN not in self._keys:
                raise ValueError("it is not encrypted")
            return packet
        salt, encrypted = packet[1 : 1 + SALT_BYTES], packet[1 + SALT_BYTES :]
        for key in self._keys:
            if key != PLAIN:
                with suppress(InvalidTag):
                    data = _cipher(key, salt).decrypt(NONCE, encrypted, None)
                    self._check_new(salt, int.from_bytes(data[:TIME_BYTES]))
                    return data[TIME_BYTES:]
        raise ValueError("it was encrypted with another key, or changed on its way")

    def _check_new(self, salt: bytes, sent_ms: int) -> None:
        now_ms = self._unix_ms()
        if abs(now_ms - sent_ms) > AGE_MS_MAX:
            raise ValueError(f"its time is {abs(now_ms - sent_ms) // 1000} s from ours: it is a replay, or a clock is wrong")
        self._seen = {period: salts for period, salts in self._seen.items() if period >= now_ms // AGE_MS_MAX - 1}
        seen = self._seen.setdefault(sent_ms // AGE_MS_MAX, set())
        if salt in seen:
            raise ValueError("it has arrived before")
        seen.add(salt)


def _cipher(key: bytes, salt: bytes) -> AESGCM:
    return AESGCM(hmac.digest(key, b"quorate gossip 1" + salt, "sha256"))


def _read_keys(path: str | os.PathLike[str]) -> list[bytes]:
    try:
        with open(expand_path(path), "rb") as file:
            if os.fstat(file.fileno()).st_mode & 0o006:
                raise BadRequest(f"everybody has access to the keys in {path}: run `chmod 600 {path}`")
            text = read_lines(BytesIO(read_bytes(file, bytes_max=TEXT_BYTES_MAX)), line_length_max=TEXT_BYTES_MAX, errors="replace")
            lines = [line.partition("#")[0].strip().encode() for line in text]
    except ValueError as error:
        raise BadRequest(f"the keys in {path} cannot be read: {error}") from None
    except OSError as error:
        raise BadRequest(f"the keys in {path} cannot be read: {error.strerror}") from None
    keys = [_key(line, f"line {number} of {path}") for number, line in enumerate(lines, 1) if line]
    if not keys:
        raise BadRequest(f"{path} has no key: {CREATE}")
    return keys


def _key(line: bytes, where: str) -> bytes:
    if line == PLAIN:
        return PLAIN
    with suppress(ValueError):
        if len(key := b64decode(line, validate=True)) == KEY_BYTES:
            return key
    raise BadRequest(f"{where} is not {KEY_BYTES} bytes in Base64: {CREATE}")
