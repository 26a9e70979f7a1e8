"""Real nodes are restarted one at a time while clients that never repeat a request write on every port."""

import asyncio
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import aiohttp
import grpc
import pytest
from aetcd import rpc

from quorate import connect
from quorate.cluster.config.settings import UNSAFE
from quorate.cluster.local import LocalCluster
from quorate.cluster.security.tls.credentials import files_of
from tests.support.cluster.processes import running_cluster, wait_complete
from tests.support.waiting import PATIENCE_S, until

RECONNECT_S = 0.1
GRPC_OPTIONS = [("grpc.enable_http_proxy", 0), ("grpc.max_reconnect_backoff_ms", 200)]


async def failures_of_rolling_restart(cluster: LocalCluster, tls: ssl.SSLContext | None = None) -> list[str]:
    failures, counts, has_ended = [], Counter(), asyncio.Event()

    async def keep_writing(write: Callable[[], Awaitable[object]]) -> None:
        while not has_ended.is_set():
            try:
                await write()
                counts[write] += 1
            except Exception as error:
                if not isinstance(error, aiohttp.ClientConnectorError) and "failed to connect" not in str(error):
                    failures.append(f"{write.args[1:]}: {error!r:.200}")
                await asyncio.sleep(RECONNECT_S)

    async def post(session: aiohttp.ClientSession, url: str, body: dict) -> None:
        async with session.post(f"{'https' if tls else 'http'}://{url}", json=body, ssl=tls or True) as response:
            text = await response.text()
            assert response.ok and "error" not in text, text

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        native = await enter(connect(cluster.endpoints, exactly_once=False, timeout=PATIENCE_S, credentials=cluster.credentials))
        lease = await native.lease(ttl=600)
        writes = [partial(native.put, "native", "") for _ in range(4)]
        sessions = [await enter(aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=each))) for each in (False, True)]
        for name in cluster.names:
            etcd = cluster.etcd_address(name)
            if tls is None:
                stub = rpc.KVStub(await enter(grpc.aio.insecure_channel(etcd, GRPC_OPTIONS)))
                writes += [partial(stub.Put, rpc.PutRequest(key=b"grpc")) for _ in range(3)]
            for session in sessions:
                writes.append(partial(post, session, f"{etcd}/v3/kv/put", {"key": "YQ=="}))
                writes.append(partial(post, session, f"{etcd}/v3/lease/keepalive", {"ID": str(lease.id)}))
                if cluster.record.engine not in UNSAFE:
                    writes.append(partial(post, session, f"{cluster.http_address(name)}/transactions", {"timeout": 1}))
        writing = asyncio.gather(*map(keep_writing, writes))
        try:
            for name in cluster.names:
                counts.clear()
                await until(lambda: failures or len(counts) == len(writes), "all clients write")
                await asyncio.to_thread(cluster.stop, name)
                assert 0 == cluster.exit_code(name)
                assert "unfinished requests" not in cluster.log_path(name).read_text()
                await asyncio.to_thread(cluster.start, name)
                await asyncio.to_thread(wait_complete, cluster)
        finally:
            has_ended.set()
            await writing
    return failures


@pytest.mark.every_engine
async def test_a_rolling_restart_fails_no_request(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path, engine=engine, etcd=True) as cluster:
        assert [] == await failures_of_rolling_restart(cluster)


async def test_a_rolling_restart_with_tls_and_users_fails_no_request(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path, etcd=True) as cluster:
        cluster.secure()
        cluster.start()
        wait_complete(cluster)
        tls = files_of(cluster.credentials).load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        assert [] == await failures_of_rolling_restart(cluster, tls)


@pytest.mark.every_engine
async def test_an_abandoned_lease_expires_although_the_leader_is_restarted_repeatedly(tmp_path: Path, engine: str) -> None:
    with running_cluster(tmp_path, engine=engine) as cluster:
        async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
            for key in ("renewed", "abandoned"):
                await client.put(key, "", lease=(lease := await client.lease(ttl=15)))
            lease._stop_renewing()
            while await client.get("abandoned"):
                await asyncio.to_thread(lambda: cluster.restart(cluster.wait_leader()))
                await asyncio.to_thread(wait_complete, cluster)

            assert await client.get("renewed")
