"""The transcripts of simulated clusters in which some of the frames of one kind are malformed. Odd seeds have access control."""

import asyncio
import re
import zlib
from collections.abc import Awaitable, Callable
from contextlib import redirect_stderr, suppress
from io import StringIO
from random import Random
from unittest.mock import AsyncMock

from msgpack import Unpacker, packb
from pytest import MonkeyPatch

from quorate.cluster.client.client import Client
from quorate.cluster.client.connection import Connection
from quorate.cluster.config.settings import AccessConfig
from quorate.cluster.kv_api import commands
from quorate.cluster.kv_api.limits import CHOSEN_LEASE_ID_MIN
from quorate.cluster.security.access.secrets import PasswordChecker
from quorate.cluster.wire.methods import Method
from quorate.errors import QuorateError
from quorate.protocols.shared.sessions import plain
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from quorate.testkit.node_simulator.connection import StreamEnd
from quorate.testkit.node_simulator.host import CLIENT_PORT, PEER_PORT
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.safeguards.certificates import use_certificates
from tests.support.transcripts.mutations import mutated, operation
from tests.support.transcripts.simulations import failures_of, observed

USER = "ada"
CERTIFICATES = {USER: f"quorate:user:{USER}"} | {node: f"quorate:node:{node}" for node in ("n1", "n2", "n3")}
STEP_COUNT = 300
TIMEOUT_MS = 300


def _with_checksum(frame: object) -> object:
    """Repairs the checksum of a peer's frame, so that its payload is decoded."""
    match frame:
        case [2, "m" | "b", [_, int(), bytes(payload), *rest] as fields]:
            sequence = rest[0] if rest and isinstance(rest[0], int) else 0
            return [*frame[:2], [fields[0], zlib.crc32(payload) ^ sequence if sequence >= 0 else 0, payload, *rest]]
    return frame


def _mutate_frames(patch: MonkeyPatch, rng: Random, record: Callable[[str, str], None], share_of: Callable[[StreamEnd], float]) -> None:
    write = StreamEnd.write

    def write_mutated(end: StreamEnd, data: bytes) -> None:
        if share := share_of(end):
            (unpacker := Unpacker(strict_map_key=False)).feed(data)
            frames = list(unpacker)
            for index in [index for index in range(len(frames)) if rng.random() < share]:
                frames[index] = _with_checksum(mutated(rng, frames[index]))
                record(end.process.name, f"sends the malformed frame {frames[index]}")
            data = b"".join(map(packb, frames))
        write(end, data)

    patch.setattr(StreamEnd, "write", write_mutated)


def _record_closing_reasons(patch: MonkeyPatch, record: Callable[[str, str], None]) -> None:
    def recorded(close: Callable[[StreamEnd], None]) -> Callable[[StreamEnd], None]:
        def close_and_record(end: StreamEnd) -> None:
            if reason := getattr(getattr(end, "protocol", None), "closed_because", ""):
                record(end.process.name, f"closes a connection: {_without_wording(reason)}")
            close(end)

        return close_and_record

    for name in "close", "abort":
        patch.setattr(StreamEnd, name, recorded(getattr(StreamEnd, name)))


def _without_wording(text: str) -> str:
    """Removes the details of a quoted exception that Python words differently in compiled code."""
    return re.sub(r"(?<=TypeError)\(.*|(?<=values to unpack).*", "", text)


async def _watch(client: Client) -> object:
    async with client.watch(prefix="") as watch:
        await client.put("watched", "")
        return await anext(watch)


async def _lease(client: Client) -> object:
    async with client.lease(ttl=5) as lease:
        return await client.keep_alive(lease.id), await client.lease_info(lease.id, keys=True), await client.leases()


def _operations(client: Client) -> list[Callable[[], Awaitable[object]]]:
    steps = [commands.put("a", "2", previous=True), commands.get("a"), commands.range(prefix=""), commands.delete("b", previous=True)]
    return [
        *(lambda: client.put("a", "1"), lambda: client.put("b", "1", previous=True), lambda: client.delete("b", previous=True)),
        *(lambda: client.get("a"), lambda: client.range(prefix=""), lambda: client.compare_and_swap("a", expected="1", value="2")),
        *(lambda: client.transaction([], steps), lambda: _watch(client), lambda: _lease(client), client.stats, client.members),
        lambda: asyncio.gather(*(client.put(key, "") for key in "cde"), return_exceptions=True),
    ]


def _summary(outcome: object) -> str:
    if isinstance(outcome, list | tuple):  # A named tuple that lacks fields has no `repr`.
        return f"{type(outcome).__name__}({', '.join(map(_summary, outcome))})"
    if isinstance(outcome, QuorateError):
        return f"{type(outcome).__name__}: {_without_wording(outcome.message)}"
    return f"raises {type(outcome).__name__}" if isinstance(outcome, Exception) else repr(outcome)


async def _use_client(cluster: SimulatedCluster, client: Client, rng: Random) -> None:
    for step in rng.choices(_operations(client), k=STEP_COUNT):
        (outcome,) = await asyncio.gather(asyncio.wait_for(step(), 3 * TIMEOUT_MS / 1000), return_exceptions=True)
        cluster.trace.record(USER, f"outcome {_summary(outcome)}")
        await asyncio.sleep(0.01)


def _parameters(rng: Random, method: Method) -> tuple[object, ...]:
    data = packb(operation(rng))
    samples = {str: ["default", "default", "n2"], int: [0, 1, 5], bool: [False, True], bytes: [data, plain(data)], list: [[], [5]]}
    return tuple(rng.choice(samples[kind]) for kind in method.types)


async def _call_every_method(cluster: SimulatedCluster, rng: Random) -> None:
    connection = None
    for _ in range(STEP_COUNT):
        node = cluster.leader() or "n1"
        if connection is None or not connection.is_open:
            connection = Connection(on_notification=lambda *_: None, on_closed=lambda *_: None)
            await cluster.loop.create_connection(lambda made=connection: made, node, CLIENT_PORT)
        name, method = rng.choice(sorted(cluster.hosts[node].node.ports.methods.items()))
        with suppress(QuorateError, TimeoutError):
            await asyncio.wait_for(connection.call(name, _parameters(rng, method), 0), 0.02)


def _run(seed: int, share_of: Callable[[StreamEnd], float], *, calls_every_method: bool = False) -> list[str]:
    def run() -> str:
        rng, settings = Random(seed), RunSettings(CONSENSUS[seed % len(CONSENSUS)], timeout_ms=TIMEOUT_MS)
        with MonkeyPatch.context() as patch, redirect_stderr(StringIO()), SimulatedCluster(seed, settings, trace=True) as cluster:
            if seed % 2:
                use_certificates(patch, CERTIFICATES)
                patch.setattr("quorate.cluster.kv.permissions.UNUSED_LEASE_ID", CHOSEN_LEASE_ID_MIN)  # Each process draws its own.
                patch.setattr(PasswordChecker, "matches", AsyncMock(return_value=False))  # It would use a real thread.
                for host in cluster.hosts.values():
                    host.config = host.config.model_copy(update={"access": AccessConfig(mode="required", administrators=(USER,))})
            cluster.start()
            assert cluster.run_until(cluster.has_converged, 10 * SECOND)
            _mutate_frames(patch, rng, cluster.trace.record, share_of)
            _record_closing_reasons(patch, cluster.trace.record)
            client, process = cluster.client(USER)
            work = [_use_client(cluster, client, rng), *([_call_every_method(cluster, rng)] if calls_every_method else [])]
            for task in list(map(process.spawn, work)):
                assert cluster.run_until(task.done, 600 * SECOND)
                task.result()
            return failures_of(cluster)

    return observed(run)


def requests(seed: int) -> list[str]:
    return _run(seed, lambda end: 0.3 * (end.process.name == USER), calls_every_method=True)


def responses(seed: int) -> list[str]:
    return _run(seed, lambda end: 0.2 * (end.remote == USER))


def peers(seed: int) -> list[str]:
    """A malformed frame usually closes its connection, so the run has many handshakes too."""
    return _run(seed, lambda end: 0.05 * (end.port == PEER_PORT))
