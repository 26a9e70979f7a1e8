"""Authenticated encryption of packets with the keys in a file. The first key is used to encrypt, and all keys are tried to decrypt.

An encrypted packet consists of the byte MARK, a random salt, and the AES-256-GCM ciphertext of the Unix time in milliseconds followed by
the data.

Each packet has its own key, derived from the file's key and the salt, because a large cluster sends more packets than one GCM key with
random nonces allows. To prevent replay, a member accepts a packet only once, and only within AGE_MS_MAX of the packet's timestamp. Within
that time, a copy of the packet can still be replayed to a different member. The protocol handles such a copy like any late duplicate.
"""

import hmac
import os
import shlex
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress
from io import BytesIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from quorate.clock import unix_ms
from quorate.errors import BadRequest
from quorate.inputs.files import TEXT_BYTES_MAX, expand_path, read_bytes, read_lines
from quorate.logs import application_logger
from quorate.platforms import permissions_of_others

MARK = b"\xc1"
"""The first byte of an encrypted packet. An unencrypted packet never begins with this byte, because no msgpack value does."""
KEY_BYTES = 32
SALT_BYTES = 16
NONCE = bytes(12)
"""The nonce can be constant because each derived key is used only once."""
TIME_BYTES = 8
AGE_MS_MAX = 300_000
"""The maximum clock skew between two members. Kerberos uses the same limit."""
PLAIN = b"plain"
"""A pseudo-key that stands for no encryption. It allows encryption to be enabled while the members are running."""
KEY_ADVICE = "generate a key with `openssl rand -base64 32`"


class Keyring:
    """The gossip encryption keys that are loaded from one file. The constructor raises BadRequest if the file cannot be used.

    `check_plain` is called whenever the file lists PLAIN, and refuses the file by raising BadRequest.
    """

    def __init__(
        self, path: str | os.PathLike[str], *, check_plain: Callable[[], None] = lambda: None, unix_ms: Callable[[], int] = unix_ms
    ) -> None:
        self._path = path
        self._check_plain = check_plain
        self._unix_ms = unix_ms
        self._keys = self._read()
        self._problem = ""
        self._seen: dict[int, set[bytes]] = {}
        """The salts of the accepted packets, grouped by packet timestamp into periods of AGE_MS_MAX."""

    def _read(self) -> list[bytes]:
        keys = _read_keys(self._path)
        if PLAIN in keys:
            self._check_plain()
        return keys

    def reload(self) -> None:
        """Reloads the key file. If the file cannot be used, the current keys are kept and the problem is logged once."""
        try:
            keys = self._read()
        except BadRequest as error:
            if error.message != self._problem:
                application_logger().warning("cannot reload the gossip keys; keeping the current ones", reason=error.message)
            self._problem = error.message
            return
        if keys != self._keys:
            application_logger().info("gossip keys reloaded", count=len(keys))
        self._keys, self._problem = keys, ""

    def encrypt(self, data: bytes) -> bytes:
        if self._keys[0] == PLAIN:
            return data
        salt = os.urandom(SALT_BYTES)
        return MARK + salt + _cipher(self._keys[0], salt).encrypt(NONCE, self._unix_ms().to_bytes(TIME_BYTES) + data, None)

    def decrypt(self, packet: bytes) -> bytes:
        """Decrypts and authenticates a packet. Raises ValueError with the reason if the packet is rejected."""
        if not packet.startswith(MARK):
            if PLAIN not in self._keys:
                raise ValueError("the packet is not encrypted")
            return packet
        salt, encrypted = packet[1 : 1 + SALT_BYTES], packet[1 + SALT_BYTES :]
        for key in self._keys:
            if key != PLAIN:
                with suppress(InvalidTag):
                    data = _cipher(key, salt).decrypt(NONCE, encrypted, None)
                    self._check_new(salt, int.from_bytes(data[:TIME_BYTES]))
                    return data[TIME_BYTES:]
        raise ValueError("the packet was encrypted with an unknown key or modified in transit")

    def _check_new(self, salt: bytes, sent_ms: int) -> None:
        now_ms = self._unix_ms()
        if abs(now_ms - sent_ms) > AGE_MS_MAX:
            raise ValueError(
                f"the packet's timestamp differs from the local time by {abs(now_ms - sent_ms) // 1000} s, which indicates a "
                "replay or clock skew"
            )
        self._seen = {period: salts for period, salts in self._seen.items() if period >= now_ms // AGE_MS_MAX - 1}
        seen = self._seen.setdefault(sent_ms // AGE_MS_MAX, set())
        if salt in seen:
            raise ValueError("the packet is a duplicate")
        seen.add(salt)


def _cipher(key: bytes, salt: bytes) -> AESGCM:
    return AESGCM(hmac.digest(key, b"quorate gossip 1" + salt, "sha256"))


def _read_keys(path: str | os.PathLike[str]) -> list[bytes]:
    try:
        with open(expand_path(path), "rb") as file:
            if permissions_of_others(os.fstat(file.fileno()).st_mode) & 0o006:
                raise BadRequest(f"the key file {path} is accessible to all users; run `chmod 600 {shlex.quote(str(expand_path(path)))}`")
            text = read_lines(BytesIO(read_bytes(file, bytes_max=TEXT_BYTES_MAX)), line_length_max=TEXT_BYTES_MAX, errors="replace")
            lines = [line.partition("#")[0].strip().encode() for line in text]
    except ValueError as error:
        raise BadRequest(f"cannot read the key file {path}: {error}") from None
    except OSError as error:
        raise BadRequest(f"cannot read the key file {path}: {error.strerror}") from None
    keys = [_key(line, f"line {number} of {path}") for number, line in enumerate(lines, 1) if line]
    if not keys:
        raise BadRequest(f"{path} contains no key; {KEY_ADVICE}")
    return keys


def _key(line: bytes, where: str) -> bytes:
    if line == PLAIN:
        return PLAIN
    with suppress(ValueError):
        if len(key := b64decode(line, validate=True)) == KEY_BYTES:
            return key
    raise BadRequest(f"{where} must be {KEY_BYTES} bytes in Base64; {KEY_ADVICE}")
