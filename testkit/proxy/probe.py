"""Checks that a link is open by sending a probe frame to the link's port. The check succeeds if the frame passes through the proxy and
comes back.

The probe takes the same path through the proxy as the nodes' frames, but is echoed instead of being sent to the destination. The check
reports separately whether the destination is running, because a stopped node does not mean that the link has a fault.
"""

import asyncio
from dataclasses import dataclass

from quorate.clock import perf_counter_ns
from quorate.cluster.wire.dispatch import REQUEST, pack
from quorate.cluster.wire.tcp import connect, resolve, split_address
from quorate.testkit.proxy.listener import Port
from quorate.testkit.proxy.relay import PROBE

PROBE_S_MAX = 2.0
"""The probe timeout. An open link responds within a millisecond, but a process on a busy machine may wait to be scheduled."""
_FRAME = pack((REQUEST, 0, PROBE, ()))


@dataclass(frozen=True, slots=True)
class ProbeResult:
    link: str
    open: bool
    round_trip_us: int
    problem: str
    destination_up: bool


async def probe(port: Port) -> ProbeResult:
    began = perf_counter_ns()
    problem = ""
    try:
        async with asyncio.timeout(PROBE_S_MAX):
            reader, writer = await asyncio.open_connection(*split_address(port.address))
            try:
                writer.write(_FRAME)
                if await reader.readexactly(len(_FRAME)) != _FRAME:
                    problem = "the frame came back corrupted"
            finally:
                writer.close()
    except TimeoutError:
        problem = f"timed out after {PROBE_S_MAX:g} s"
    except (OSError, EOFError) as error:
        problem = str(error) or type(error).__name__
    took_us = (perf_counter_ns() - began) // 1_000
    return ProbeResult(port.name, not problem, took_us, problem, await _accepts_connections(port.upstream))


async def _accepts_connections(address: str) -> bool:
    try:
        async with asyncio.timeout(PROBE_S_MAX):
            transport, _ = await connect(asyncio.Protocol, await resolve(*split_address(address)))
    except OSError, TimeoutError, ValueError:
        return False
    transport.close()
    return True


async def probe_all(ports: list[Port]) -> list[ProbeResult]:
    return list(await asyncio.gather(*map(probe, ports)))
