"""Ablations of the rules of encrypted gossip."""

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from quorate.primitives.gossip import keyring
from quorate.primitives.gossip.keyring import AGE_MS_MAX, KEY_BYTES, MARK, Keyring
from tests.deterministic.cluster.safeguards.gossip_campaign import only_members_read_and_are_heard
from tests.support.cluster.safeguards.campaign import Ablation

TAG_BYTES = 16

_cipher, _decrypt, _check_new = keyring._cipher, Keyring.decrypt, Keyring._check_new


class OnlyAuthenticates:
    def __init__(self, key, salt):
        self._cipher = _cipher(key, salt)

    def encrypt(self, nonce, data, associated):
        return data + self._cipher.encrypt(nonce, b"", data)

    def decrypt(self, nonce, data, associated):
        self._cipher.decrypt(nonce, data[-TAG_BYTES:], data[:-TAG_BYTES])
        return data[:-TAG_BYTES]


class OnlyEncrypts:
    def __init__(self, key, salt):
        self._cipher = Cipher(algorithms.AES(key), modes.CTR(salt))

    def encrypt(self, nonce, data, associated):
        return self._cipher.encryptor().update(data)

    decrypt = encrypt


def decrypt_or_take_as_it_is(ring, packet):
    return _decrypt(ring, packet) if packet.startswith(MARK) else packet


def check_time_only(ring, salt, sent_ms):
    ring._seen.clear()
    _check_new(ring, salt, sent_ms)


ABLATIONS = {
    only_members_read_and_are_heard: {
        "GossipNotEncrypted": Ablation("Packets are encrypted", [keyring], "_cipher", OnlyAuthenticates, 0, "readable packet"),
        "GossipNotAuthenticated": Ablation("Packets are authenticated", [keyring], "_cipher", OnlyEncrypts, 0, "changed packet accepted"),
        "TakesPacketsTwice": Ablation(
            "Replayed packets are refused", [Keyring], "_check_new", check_time_only, 0, "repeated packet accepted"
        ),
        "TakesOldPackets": Ablation(
            "Timestamps must be accurate to five minutes", [keyring], "AGE_MS_MAX", 1_000 * AGE_MS_MAX, 0, "old packet accepted"
        ),
        "TakesPlainPackets": Ablation(
            "Members with keys refuse plaintext packets", [Keyring], "decrypt", decrypt_or_take_as_it_is, 0, "accepted with no key"
        ),
        "AnyKeyFits": Ablation(
            "Only keys in the key file are accepted",
            [keyring],
            "_cipher",
            lambda key, salt: _cipher(bytes(KEY_BYTES), salt),
            0,
            "accepted with another key",
        ),
        "OldKeyStays": Ablation("Removed keys are refused", [Keyring], "reload", lambda _: None, 0, "accepted with the old key"),
    },
}
