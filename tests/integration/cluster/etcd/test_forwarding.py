"""Followers pass the calls of their etcd ports through tunnels to the peer ports."""

import asyncio
from copy import copy

import pytest

from quorate.cluster.peers.dialing import say_hello
from quorate.errors import BadRequest
from tests.support.etcd.secured import secured_etcd
from tests.support.secured import may
from tests.support.waiting import until


@pytest.mark.interpreted("patches Pacer._start_timer")
async def test_a_follower_needs_no_client_port_applies_writes_once_and_lets_cheap_ones_pass(tmp_path, monkeypatch):
    async with secured_etcd(tmp_path, count=3) as cluster:
        leader, follower, replica = cluster.leader, cluster.follower, cluster.leader.replica("default")
        await cluster.add("shop", may("read,write", "app/"))
        await cluster.set_password("shop")
        for node in cluster.nodes:
            node.ports._clients.close()
        token = await cluster.log_in("shop", node=follower)
        light, heavy = (cluster.caller(token, node=follower) for _ in range(2))
        lease = (await light("LeaseGrant", TTL=600)).ID
        assert 600 == (await light("LeaseKeepAlive", ID=lease)).TTL == (await light("LeaseTimeToLive", ID=lease)).grantedTTL
        assert 0 == (await light("LeaseKeepAlive", ID=lease + 1)).TTL
        assert follower.name in replica.core.state.serving.expedited_until

        tunnel, _ = [each for each in leader.ports.connections if each.member == follower.name]  # The second one carries renewals.
        tunnel.reply = lambda *_: tunnel.abort("the response is lost")
        await light("Put", key=b"app/once")
        assert (False, 1) == (tunnel.is_open, (await light("Range", key=b"app/once")).kvs[0].version)

        with monkeypatch.context() as patch:
            patch.setattr(replica.pacer, "_start_timer", lambda: None)
            patch.setattr(replica.pacer, "_effort", 1_000_000)
            held = asyncio.create_task(heavy("Put", key=b"app/large", value=bytes(500_000)))
            await until(lambda: replica.pacer._held)
            index = replica.applier.index
            swap = {"success": [{"request_put": {"key": b"app/small"}}]}
            await asyncio.gather(*(light("Txn", **swap) for _ in range(50)))
            assert replica.applier.index - index < 50, "forwarded writes share log entries"
            assert not held.done()
        replica.pacer._start_timer()
        await held


@pytest.mark.parametrize("setting", [{}, {"leader_lease_reads": True}])
async def test_the_leader_reads_from_its_lease_only_if_that_is_configured(tmp_path, setting):
    async with secured_etcd(tmp_path, etcd=setting) as cluster:
        await cluster.caller(certificate="ada")("Range", key=b"a")

        assert bool(setting) == (cluster.node.replica("default").core.state.serving.lease_read_at is not None)


@pytest.mark.full
async def test_a_tunnel_needs_the_handshake_of_a_peer(tmp_path):
    async with secured_etcd(tmp_path) as cluster:
        for field, reason in (
            ("node", "a certificate with the URI"),
            ("cluster", "belongs to cluster"),
            ("storage", "storage id"),
        ):
            identity = copy(cluster.node.peers.identity)
            setattr(identity, field, "other")
            with pytest.raises(BadRequest, match=reason):
                await say_hello(identity, "n1", cluster.node.config.peer_address, method="tunnel")
