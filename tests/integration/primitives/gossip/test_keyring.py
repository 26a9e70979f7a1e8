"""Encrypted gossip: a node without the key can neither read nor send, and keys rotate while members run."""

from base64 import b64encode
from dataclasses import replace
from itertools import pairwise, product
from pathlib import Path
from random import Random

import pytest

from quorate import BadRequest
from quorate.primitives.gossip.inspector import GossipInspector
from quorate.primitives.gossip.keyring import AGE_MS_MAX, Keyring
from quorate.primitives.gossip.sockets import Sockets
from tests.support.primitives.gossip.members import FAST, gossip, key_file
from tests.support.waiting import until

OLD, NEW = (b64encode(Random(seed).randbytes(32)).decode() for seed in range(2))
RETRYING = replace(FAST, suspicion_ms_min=3_600_000)
"""A member that is alone tries to join again at each probe interval."""


def test_a_packet_that_is_truncated_or_changed_anywhere_is_refused(tmp_path: Path) -> None:
    keyring = Keyring(key_file(tmp_path / "keys", "# since May", OLD))
    packet = keyring.encrypt(b"news")
    for at in range(len(packet)):
        for damaged in (packet[:at], packet[:at] + bytes([packet[at] ^ 1]) + packet[at + 1 :]):
            with pytest.raises(ValueError, match="encrypted"):
                keyring.decrypt(damaged)

    assert (b"news", 4 + 41) == (keyring.decrypt(packet), len(packet))


@pytest.mark.parametrize("ahead_ms", [-AGE_MS_MAX, 0, AGE_MS_MAX])
def test_a_replayed_packet_is_refused(tmp_path: Path, ahead_ms: int) -> None:
    file, now_ms = key_file(tmp_path / "keys", OLD), 10 * AGE_MS_MAX - 1
    packet = Keyring(file, unix_ms=lambda: now_ms + ahead_ms).encrypt(b"news")
    receiver = Keyring(file, unix_ms=lambda: now_ms)
    receiver.decrypt(packet)

    for _ in range(16):
        with pytest.raises(ValueError, match=r"is a duplicate|a replay"):
            receiver.decrypt(packet)
        now_ms += AGE_MS_MAX // 4


@pytest.mark.parametrize("old", [OLD, "plain"], ids=["another key", "turning on"])
def test_members_one_key_rotation_step_apart_can_communicate(tmp_path: Path, old: str) -> None:
    steps = [Keyring(key_file(tmp_path / "keys", *lines)) for lines in ([old], [old, NEW], [NEW, old], [NEW])]

    for neighbours in pairwise(steps):
        for sender, receiver in product(neighbours, repeat=2):
            assert b"news" == receiver.decrypt(sender.encrypt(b"news"))
    with pytest.raises(ValueError, match="encrypted"):
        steps[-1].decrypt(steps[0].encrypt(b"news"))


@pytest.mark.parametrize(
    ("text", "mode", "why"), [("", 0o600, "no key"), (NEW[4:], 0o600, "line 1"), (NEW, 0o644, "chmod")], ids=["empty", "short", "open"]
)
def test_an_unusable_key_file_prevents_startup_and_is_ignored_on_reload(tmp_path: Path, text: str, mode: int, why: str) -> None:
    keyring = Keyring(file := key_file(tmp_path / "keys", OLD))
    packet = keyring.encrypt(b"news")
    key_file(file, text).chmod(mode)
    keyring.reload()

    assert b"news" == keyring.decrypt(packet)
    with pytest.raises(BadRequest, match=why) as refused:
        gossip("web-1", key_file=file)
    assert NEW[4:] not in str(refused.value)


async def test_only_nodes_with_the_key_can_join_and_nothing_is_sent_in_plaintext(tmp_path: Path) -> None:
    sent: list[bytes] = []

    class Recording(Sockets):
        def send(self, to: str, data: bytes, *, is_stream: bool) -> None:
            sent.append(data)
            super().send(to, data, is_stream=is_stream)

    ours, theirs = key_file(tmp_path / "ours", NEW), key_file(tmp_path / "theirs", OLD)
    async with (
        gossip("web-1", key_file=ours, network=Recording()) as one,
        gossip("web-2", one, key_file=theirs, options=RETRYING) as two,
        gossip("x", one),
    ):
        one.map("flags")["dark"] = "a secret"
        await until(lambda: one.refused_count >= 2)
        assert ["web-1"] == list(one.members)

        key_file(theirs, NEW)
        await until(lambda: "dark" in two.map("flags"))
        observer = GossipInspector([one.address], key_file=ours)
        seen = await observer.query()
        observer.close()

    assert {"web-1", "web-2"} == {claim.name for claim in seen}
    assert sent and not any(b"a secret" in data or b"web-1" in data for data in sent)
