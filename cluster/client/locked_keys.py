"""Writes that meet a key which a distributed transaction holds, as a rule for milliseconds: they are repeated until the deadline."""

from quorate.backoff import Backoff
from quorate.clock import sleep
from quorate.cluster.client.requests import Requests
from quorate.cluster.client.writes import Writes
from quorate.cluster.kv_api.codes import LOCKED

LOCKED_BACKOFF_MS = Backoff(2, 50)
"""The upper bounds of the delays. Each delay is drawn at random, so that the writers of one key do not retry together."""


async def repeat_while_locked(requests: Requests, writes: Writes, command: bytes, refusal: bytes, deadline_ms: int) -> bytes:
    """The result of a command that was refused like this; the last refusal if the key is still locked when the time is over."""
    pause_ms = LOCKED_BACKOFF_MS.first
    while refusal[1] == LOCKED and requests.timing.now_ms() + pause_ms < deadline_ms:
        await sleep(requests.timing, requests.network.rng.randint(1, pause_ms))
        pause_ms = LOCKED_BACKOFF_MS.after(pause_ms)
        refusal = await writes.propose(command, deadline_ms)
    return refusal
