"""Measures the proxy's overhead on an idle link by timing round trips both through the proxy and directly.

The measurement runs in a separate process, so that the proxy's process does nothing but relay. Direct and proxied round trips alternate, so
that other load on the machine affects both equally. A round trip passes through the proxy twice, so the one-way overhead is half the
difference.
"""

import asyncio
import json
import socket
import sys
import threading
import zlib
from dataclasses import asdict, dataclass

import msgpack

from quorate.clock import PreciseTiming, perf_counter_ns
from quorate.errors import Unavailable
from quorate.quantiles import quantile
from quorate.testkit.proxy.events import Events
from quorate.testkit.proxy.fault import Mode
from quorate.testkit.proxy.framing import PeerFramer
from quorate.testkit.proxy.link import Link
from quorate.testkit.proxy.listener import Port

CALIBRATION_S_MAX = 120.0
BLOCK = 50
"""The number of consecutive round trips before the measurement switches between the direct path and the proxied path."""
SOURCE, DESTINATION = "calibration", "echo"


@dataclass(frozen=True, slots=True)
class Calibration:
    """The result of measuring the proxy's overhead: the direct and proxied round-trip times and the one-way overhead, all in
    microseconds.
    """

    rounds: int
    frame_bytes: int
    direct_p50_us: float
    direct_p99_us: float
    proxied_p50_us: float
    proxied_p99_us: float
    added_one_way_p50_us: float
    added_one_way_p99_us: float


async def calibrate(timing: PreciseTiming, rounds: int, frame_bytes: int) -> Calibration:
    """Measures the latency that the proxy adds, using a dedicated link. Raises Unavailable if the measuring process fails."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, str(rounds), str(frame_bytes), stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    assert child.stdin is not None and child.stdout is not None, child
    port = None
    try:
        async with asyncio.timeout(CALIBRATION_S_MAX):
            echo = (await child.stdout.readline()).decode().strip()
            events = Events(timing)
            there, back = (Link(pair, Mode.MESSAGE, 0, events) for pair in ((SOURCE, DESTINATION), (DESTINATION, SOURCE)))
            port = Port("127.0.0.1:0", f"127.0.0.1:{echo}", there, back, timing, PeerFramer, PeerFramer, is_peer_link=True)
            await port.start()
            child.stdin.write(f"{port.address.rpartition(':')[2]}\n".encode())
            measured = json.loads(await child.stdout.readline())
    except (TimeoutError, OSError, ValueError) as problem:
        raise Unavailable(f"the fault proxy's latency calibration did not finish: {str(problem) or 'timed out'}") from None
    finally:
        if child.returncode is None:
            child.kill()
        await child.wait()
        if port is not None:
            await port.stop()
    return Calibration(**measured)


def _hello() -> bytes:
    return bytes(msgpack.packb((0, 0, "hello", (1, "calibration", SOURCE, DESTINATION, 1, "disk", -1, "127.0.0.1:1"))))


def _serve(listener: socket.socket) -> None:
    while True:
        connection, _ = listener.accept()
        threading.Thread(target=_echo, args=(connection,), daemon=True).start()


def _echo(connection: socket.socket) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while data := connection.recv(1 << 20):
        connection.sendall(data)


def _round_us(connection: socket.socket, frame: bytes) -> float:
    began = perf_counter_ns()
    connection.sendall(frame)
    left = len(frame)
    while left:
        received = len(connection.recv(left))
        if not received:
            raise OSError("the calibration connection was closed before the whole frame was echoed back")
        left -= received
    return (perf_counter_ns() - began) / 1_000


def _measure(rounds: int, frame_bytes: int) -> Calibration:
    listener = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=_serve, args=(listener,), daemon=True).start()
    echo = listener.getsockname()[1]
    print(echo, flush=True)  # noqa: T201  # stdout is the channel to the parent process
    paths = [socket.create_connection(("127.0.0.1", port)) for port in (echo, int(sys.stdin.readline()))]
    payload = b"\x90" + bytes(frame_bytes)
    frame = bytes(msgpack.packb((2, "m", ("default", zlib.crc32(payload), payload))))
    for path in paths:
        path.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        _round_us(path, _hello())
    took_us: tuple[list[float], list[float]] = ([], [])
    for _ in range(max(1, rounds // BLOCK)):
        for path, times in zip(paths, took_us, strict=True):
            times += [_round_us(path, frame) for _ in range(BLOCK)]
    (direct_50, direct_99), (proxied_50, proxied_99) = ([round(quantile(times, part), 1) for part in (0.5, 0.99)] for times in took_us)
    return Calibration(
        rounds=len(took_us[0]),
        frame_bytes=len(frame),
        direct_p50_us=direct_50,
        direct_p99_us=direct_99,
        proxied_p50_us=proxied_50,
        proxied_p99_us=proxied_99,
        added_one_way_p50_us=round((proxied_50 - direct_50) / 2, 1),
        added_one_way_p99_us=round((proxied_99 - direct_99) / 2, 1),
    )


if __name__ == "__main__":
    print(json.dumps(asdict(_measure(int(sys.argv[1]), int(sys.argv[2])))), flush=True)  # noqa: T201
