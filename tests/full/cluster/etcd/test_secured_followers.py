"""Access control, the quota and the disk reserve on the etcd ports of three whole nodes, two of which forward their writes."""

import asyncio
from contextlib import contextmanager

from quorate.cluster.etcd import status
from quorate.cluster.node.capacity import disk_reserve
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.signed_tokens import KEY_LIFE_S
from tests.support.etcd.secured import secured_etcd
from tests.support.secured import may
from tests.support.waiting import until

KEY = {"key": b"app/k"}


@contextmanager
def lagging(node):
    """Holds back the messages that the node's replica of the default group receives."""
    network, held = node.opened.network, []
    deliver = network.on_message
    network.on_message = lambda group, *message: held.append(message) if group == "default" else deliver(group, *message)
    try:
        yield
    finally:
        network.on_message = deliver
        for message in held:
            deliver("default", *message)


def call_count(node):
    return sum(sample.value for sample in node.samples() if sample.name == "quorate_etcd_calls")


async def test_every_node_accepts_the_first_token_of_any_other_and_nodes_agree_on_one_key(tmp_path):
    async with secured_etcd(tmp_path, count=3) as cluster:
        await cluster.add("shop", may("read,write", "app/"))
        await cluster.set_password("shop")
        for skew_s, key_count in ((0, 1), (KEY_LIFE_S // 2 + 60, 2)):
            cluster.skew_s = skew_s
            tokens = await asyncio.gather(*(cluster.log_in("shop", node=node) for node in cluster.nodes))

            assert {None} == {await cluster.caller(token, node=node).error("Put", **KEY) for token in tokens for node in cluster.nodes}
            await until(lambda count=key_count: all(len(node.access.signing_keys) == count for node in cluster.nodes))
        await cluster.change(Change.REMOVE_USER, "shop")
        assert {status.INVALID_TOKEN} == {await cluster.caller(tokens[0], node=node).error("Put", **KEY) for node in cluster.nodes}


async def test_a_lagging_follower_judges_a_lease_by_its_present_owner(tmp_path):
    async with secured_etcd(tmp_path, count=3) as cluster:
        leader, follower = cluster.leader, cluster.follower
        token = (await cluster.add("victim", may("read,write", "own/"))).token
        victim, behind = cluster.caller(token, node=leader), cluster.caller(token, node=follower)
        other = await cluster.etcd_user("other", may("read,write", "app/"), follower)
        reused, new = (await other("LeaseGrant", ID=1, TTL=600)).ID, 2
        await other("Put", **KEY)

        with lagging(follower):
            await cluster.caller(certificate="ada", node=leader)("LeaseRevoke", ID=reused)
            for lease in (reused, new):
                await victim("LeaseGrant", ID=lease, TTL=600)
                await victim("Put", key=b"own/%d" % lease, lease=lease)
            before = call_count(follower)
            attempts = [
                asyncio.create_task(attempt)
                for lease in (reused, new)
                for attempt in (
                    *(other.error(method, ID=lease) for method in ("LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive")),
                    other.error("Put", **KEY, lease=lease),
                    other.error("Txn", success=[{"request_txn": {"success": [{"request_put": KEY | {"lease": lease}}]}}]),
                    other.error("Proclaim", leader=KEY | {"lease": lease}),
                    other.error("Lock", name=b"app/l", lease=lease),
                )
            ]
            own = asyncio.gather(behind("LeaseKeepAlive", ID=new), behind("Put", key=b"own/3", lease=new))
            await until(lambda: call_count(follower) == before + len(attempts) + 2)

        assert [status.PERMISSION_DENIED] * len(attempts) == await asyncio.gather(*attempts)
        assert 600 == (await own)[0].TTL
        assert [1, 2, 2] == [kv.lease for kv in (await victim("Range", key=b"own/", range_end=b"own0")).kvs]


async def test_a_lease_that_is_granted_after_the_check_is_not_used(tmp_path, monkeypatch):
    async with secured_etcd(tmp_path, count=3) as cluster:
        victim = await cluster.etcd_user("victim", may("read,write", "own/"), cluster.leader)
        other = await cluster.etcd_user("other", may("read,write", "app/"), cluster.follower)
        await other("Put", **KEY)
        client = next(service for service in cluster.follower.services if service.name == "etcd")._api._group.client
        propose, leases = client.propose, iter((1, 2))

        async def propose_after_a_grant(command, *, timeout):
            await victim("LeaseGrant", ID=next(leases), TTL=600)
            return await propose(command, timeout=timeout)

        monkeypatch.setattr(client, "propose", propose_after_a_grant)

        assert status.LEASE_NOT_FOUND == await other.error("LeaseRevoke", ID=1) == await other.error("Put", **KEY, lease=2)


async def refusals_and_deletes(cluster, callers):
    """Checks that the callers cannot add data, but can remove it in every way."""
    admin = cluster.caller(certificate="ada")
    for number, caller in enumerate(callers):
        assert status.NO_SPACE == await caller.error("Put", **KEY) == await caller.error("Txn", success=[{"request_put": KEY}])
        assert 1 == len((await caller("Alarm")).alarms) == len((await caller("Status")).errors)
        assert 1 == (await caller("DeleteRange", key=b"app/single/%d" % number)).deleted
        assert 1 == (await caller("DeleteRange", key=b"app/range/%d" % number, range_end=b"app/range/%d0" % number)).deleted
        assert (await caller("Txn", compare=[KEY], success=[{"request_delete_range": {"key": b"app/txn/%d" % number}}])).succeeded
        assert 600 == (await caller("LeaseKeepAlive", ID=number + 1)).TTL
        revision = (await caller("LeaseRevoke", ID=number + 1)).header.revision
    assert await admin.error("Compact", revision=revision) in (None, status.COMPACTED)


async def prepared_callers(cluster):
    token = (await cluster.add("shop", may("read,write", "app/"))).token
    callers = [cluster.caller(token, node=node) for node in (cluster.leader, cluster.follower)]
    for number, caller in enumerate(callers):
        await caller("LeaseGrant", ID=number + 1, TTL=600)
        for kind in (b"single", b"range", b"txn"):
            await caller("Put", key=b"app/%s/%d" % (kind, number))
    return callers


async def test_over_the_quota_the_leader_and_a_follower_refuse_new_data_until_some_is_deleted(tmp_path):
    async with secured_etcd(tmp_path, count=3, store={"quota_mib": 1}) as cluster:
        callers = await prepared_callers(cluster)
        await callers[1]("Put", key=b"app/large", value=bytes(1_200_000))

        await refusals_and_deletes(cluster, callers)
        await callers[1]("DeleteRange", key=b"app/large")
        for caller in callers:
            await until(lambda caller=caller: is_writable(caller))
            assert not (await caller("Alarm")).alarms


async def test_low_on_disk_the_leader_and_a_follower_refuse_new_data_until_space_is_freed(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_reserve.DiskReserve, "_keep_transferring", lambda _: asyncio.sleep(0))
    async with secured_etcd(tmp_path, count=3) as cluster:
        callers = await prepared_callers(cluster)
        await cluster.set_password("shop")
        cluster.free_bytes = 1 << 20
        await until(lambda: all(replica.is_restricted for node in cluster.nodes for replica in node.replicas))

        await refusals_and_deletes(cluster, callers)
        assert await cluster.log_in("shop")  # Otherwise nobody with a password could delete anything.
        cluster.free_bytes = 1 << 40
        for caller in callers:
            await until(lambda caller=caller: is_writable(caller))
            assert not (await caller("Alarm")).alarms


async def is_writable(caller):
    return await caller.error("Put", **KEY) is None
