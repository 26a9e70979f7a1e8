"""A frame with a corrupt length swallows the data after it, so the connection must be closed and reopened."""

import asyncio
from collections.abc import Coroutine
from random import Random

import pytest

from quorate.cluster.wire.dispatch import pack
from quorate.cluster.wire.stream import BYTES_PER_S_MIN, Stream
from quorate.testkit.engine_simulator.world.schedule import Schedule
from quorate.testkit.node_simulator.loop import SimulatedLoop

HEARTBEAT = pack((2, "m", ("default", 7, b"beat")))
WITHIN_S = 4.0


class RecordingStream(Stream):
    def __init__(self) -> None:
        super().__init__(frame_size_max=32 << 20)
        self.frames: list[object] = []

    def _on_frame(self, frame: object) -> None:
        self.frames.append(frame)


class Wire(asyncio.Transport):
    def __init__(self) -> None:
        super().__init__()
        self.is_aborted = False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        pass

    def is_closing(self) -> bool:
        return self.is_aborted

    def abort(self) -> None:
        self.is_aborted = True


async def opened() -> tuple[RecordingStream, Wire]:
    stream, wire = RecordingStream(), Wire()
    stream.connection_made(wire)
    stream.end_if_unfinished(WITHIN_S)
    return stream, wire


def in_virtual_time(work: Coroutine[object, object, None]) -> None:
    loop = SimulatedLoop(Schedule(Random(1)))  # type: ignore[abstract]
    try:
        loop.run_until_complete(work)
    finally:
        loop.close()


def test_a_frame_that_swallows_heartbeats_ends_its_connection() -> None:
    """Found by `quorate chaos run everything --seed 78 --duration 10m`: a damaged header, and n2 never heard its leader again."""

    async def work() -> None:
        stream, wire = await opened()
        damaged = bytearray(HEARTBEAT)
        damaged[damaged.index(b"beat") - 2 : damaged.index(b"beat")] = b"\xc6\x00"  # the length is now about 16 MiB
        stream.data_received(HEARTBEAT + bytes(damaged))
        for _ in range(10):
            stream.data_received(HEARTBEAT)
            await asyncio.sleep(1)

        assert 1 == len(stream.frames)
        assert wire.is_aborted
        assert "its length field may be corrupt" in stream.closed_because
        stream.connection_lost(None)

    in_virtual_time(work())


def test_complete_frames_and_slow_frames_keep_the_connection_open() -> None:
    async def work() -> None:
        stream, wire = await opened()
        half = len(HEARTBEAT) // 2
        for _ in range(20):
            stream.data_received(HEARTBEAT[:half])
            await asyncio.sleep(WITHIN_S * 0.9)
            stream.data_received(HEARTBEAT[half:])

        assert 20 == len(stream.frames)
        assert not wire.is_aborted
        stream.connection_lost(None)
        await asyncio.sleep(10 * WITHIN_S)
        assert not wire.is_aborted, "a closed connection is no longer monitored"

    in_virtual_time(work())


@pytest.mark.parametrize(("bytes_per_s", "is_aborted"), [(BYTES_PER_S_MIN + 100, False), (BYTES_PER_S_MIN // 2, True)])
def test_a_large_frame_may_take_any_time_at_the_minimum_rate(bytes_per_s: int, is_aborted: bool) -> None:
    async def work() -> None:
        stream, wire = await opened()
        frame = pack((2, "m", ("default", 7, bytes(1 << 20))))
        await asyncio.sleep(0.5)
        for start in range(0, len(frame), bytes_per_s):
            stream.data_received(frame[start : start + bytes_per_s])
            await asyncio.sleep(1)

        assert is_aborted == wire.is_aborted
        stream.connection_lost(None)

    in_virtual_time(work())
