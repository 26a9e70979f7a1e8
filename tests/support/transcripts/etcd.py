"""The transcript of a simulated cluster whose etcd ports are sent random and damaged requests, over gRPC and as JSON."""

import asyncio
import json
from functools import partial, partialmethod
from random import Random
from types import SimpleNamespace

import hpack
from google.protobuf.json_format import MessageToDict
from hyperframe.frame import DataFrame, HeadersFrame, SettingsFrame
from pytest import MonkeyPatch

from quorate.cluster.client.client import Client
from quorate.cluster.config.settings import ServicesConfig
from quorate.cluster.etcd.messages import METHODS, Method
from quorate.cluster.etcd.service import EtcdSettings
from quorate.protocols.shared.session_table import NONCE_BYTES
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster, SimulatedTiming
from quorate.testkit.node_simulator.streams import SimulatedStreams, resolve
from tests.support.etcd.fuzzing import damaged, random_message
from tests.support.etcd.transports import PREFACE, framed, request_headers
from tests.support.simulated_tcp import RecordingProtocol
from tests.support.transcripts.mutations import mutated
from tests.support.transcripts.simulations import failures_of, observed

PORT = 2379
REQUEST_COUNT = 1_000
FREQUENT = ("Range", "Put", "DeleteRange", "Txn", "Watch", "LeaseGrant")
SIMULATED = [name for name in METHODS if name != "Snapshot"]
"""A snapshot is read through a real socket pair."""


class _Services(ServicesConfig):
    etcd: EtcdSettings


def _listen(streams, process, factory, host, port, listen=SimulatedStreams.listen):
    """Gives each listener a socket, which a node with an etcd port asks for its address."""
    server = listen(streams, process, factory, host, port)
    server.sockets = [SimpleNamespace(getsockname=lambda: (host, port))]
    return server


def _grpc(rng: Random, method: Method) -> bytes:
    message = random_message(rng, method.request).SerializeToString()
    headers = hpack.Encoder().encode(request_headers(method.name))
    body = framed(damaged(rng, message) if rng.random() < 0.3 else message)
    frames = SettingsFrame(), HeadersFrame(1, headers, flags=["END_HEADERS"]), DataFrame(1, body, flags=["END_STREAM"])
    return PREFACE + b"".join(frame.serialize() for frame in frames)


def _json(rng: Random, method: Method) -> bytes:
    fields = MessageToDict(random_message(rng, method.request), use_integers_for_enums=True)
    body = json.dumps(mutated(rng, fields) if rng.random() < 0.6 else fields, default=str).encode()
    path = rng.choice(method.json_paths or [""])
    return f"POST /v3/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


async def _send_requests(cluster: SimulatedCluster, rng: Random) -> None:
    for _ in range(REQUEST_COUNT):
        method = METHODS[rng.choice(rng.choice([FREQUENT, FREQUENT, SIMULATED]))]
        request = rng.choice([_grpc, _json])(rng, method)
        transport, protocol = await cluster.loop.create_connection(RecordingProtocol, rng.choice(list(cluster.hosts)), PORT)
        transport.write(damaged(rng, request) if rng.random() < 0.15 else request)
        await asyncio.sleep(0.01)
        cluster.trace.record("c1", f"{method.name} returns {bytes(protocol.data)!r}")
        transport.abort()


def requests(seed: int) -> list[str]:
    def run() -> str:
        with MonkeyPatch.context() as patch, SimulatedCluster(seed, trace=True) as cluster:
            rng, timing = Random(seed), SimulatedTiming(cluster.loop)
            simulated = {"timing": timing, "rng": rng, "resolve": resolve, "make_nonce": partial(rng.randbytes, NONCE_BYTES)}
            patch.setattr(Client, "__init__", partialmethod(Client.__init__, **simulated))
            patch.setattr("quorate.cluster.etcd.transport.port.LoopTiming", lambda: timing)
            patch.setattr("secrets.randbelow", rng.randrange)
            patch.setattr(SimulatedStreams, "listen", _listen)
            for host in cluster.hosts.values():
                services = _Services(etcd=EtcdSettings(listen=f"{host.name}:{PORT}"))
                host.config = host.config.model_copy(update={"services": services})
            cluster.start()
            assert cluster.run_until(cluster.has_converged, 10 * SECOND)
            cluster.run_for(SECOND)
            task = cluster.client("c1")[1].spawn(_send_requests(cluster, rng))
            assert cluster.run_until(task.done, 600 * SECOND)
            task.result()
            return failures_of(cluster)

    return observed(run)
