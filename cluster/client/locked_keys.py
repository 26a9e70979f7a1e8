"""Writes that meet a key which a distributed transaction holds, as a rule for milliseconds: they are repeated until the deadline."""

from quorate.cluster.client.requests import Requests
from quorate.cluster.client.scheduling import sleep
from quorate.cluster.client.writes import Writes
from quorate.cluster.kv_api.codes import LOCKED

PAUSE_MS_MIN, PAUSE_MS_MAX = 2, 50
"""The longest pauses, after the first refusal and after many. Each is drawn anew, so that writers of one key do not come together."""


async def repeat_while_locked(requests: Requests, writes: Writes, command: bytes, refusal: bytes, deadline_ms: int) -> bytes:
    """The result of a command that was refused like this; the last refusal if the key is still locked when the time is over."""
    pause_ms = PAUSE_MS_MIN
    while refusal[1] == LOCKED and requests.timing.now_ms() + pause_ms < deadline_ms:
        await sleep(requests.timing, requests.network.rng.randint(1, pause_ms))
        pause_ms = min(2 * pause_ms, PAUSE_MS_MAX)
        refusal = await writes.propose(command, deadline_ms)
    return refusal
