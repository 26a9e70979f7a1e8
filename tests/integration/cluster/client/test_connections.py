"""Connections when things go wrong: silent leaders, full windows, garbled replies, a paused process."""

import asyncio
from collections.abc import Sequence

import pytest

from quorate.cluster.kv_api import commands
from quorate.cluster.wire.paced import BUSY_FRAME
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.tcp import Address, NotResolved, resolve
from quorate.errors import Unavailable
from quorate.protocols.shared.sessions import plain
from tests.integration.cluster.client.tasks import start, value_of
from tests.support.clocks import spin
from tests.support.cluster.client.fake import FakeCluster
from tests.support.waiting import until


async def test_a_silent_leader_is_abandoned_within_about_a_second(cluster: FakeCluster) -> None:
    """The kernel still accepts and buffers for a stopped process; only a ping detects it."""
    client = await cluster.connected()
    await client.put("x", "0")
    await until(lambda: len(cluster["n2"].connections) == 1)
    cluster["n1"].is_silent = True
    cluster.lead("n2")
    put = start(client.put("x", "1"))
    await cluster.timing.run_ms(1_300)

    assert put.done()
    assert b"1" == await value_of(client, "x")


async def test_a_silent_leader_is_abandoned_at_once_when_another_node_claims_leadership(cluster: FakeCluster) -> None:
    client = await cluster.connected()
    await client.put("x", "0")
    await until(lambda: all(endpoint.name for endpoint in client._network.endpoints))
    cluster["n1"].is_silent = True
    put = start(client.put("x", "1"))
    await cluster.timing.run_ms(400)
    assert not put.done()
    cluster["n2"].holds.add("status")
    cluster.lead("n2")
    await cluster.timing.run_ms(100)
    assert not put.done(), "n3 has reported the new term, but no leader yet"
    cluster["n2"].release()
    await cluster.timing.run_ms(100)

    assert put.done()


async def test_the_term_of_a_failed_candidate_does_not_outrank_a_leader(cluster: FakeCluster) -> None:
    """1. n1 leads in term 1, and is lost. 2. n3, whose disk is broken, asks for votes in term 9 in vain, and tells the client of it.
    3. n3 is gone, and its term with it. 4. n2 leads in term 2. Found by seed 14 of the simulated runtime."""
    client = await cluster.connected()
    await client.put("x", "0")
    await until(lambda: all(endpoint.name for endpoint in client._network.endpoints))

    def candidate(connection: ServerConnection, id: int) -> None:
        group = {"role": "candidate", "term": 9, "leader": "", "leader_address": "", "members": []}
        connection.reply(id, {"node": "n3", "cluster": cluster["n3"].cluster_id, "groups": {"default": group}})

    cluster["n3"].handlers["status"] = candidate
    cluster["n1"].crash()
    cluster.lead(None)
    put = start(client.put("x", "1"))
    await cluster.timing.run_ms(200)
    assert cluster["n3"].asked("status")
    cluster["n3"].crash()
    cluster.lead("n2")
    await cluster.timing.run_ms(1_000)

    assert put.done()
    assert b"1" == await value_of(client, "x")


async def test_a_slow_leader_that_answers_pings_is_not_abandoned(cluster: FakeCluster) -> None:
    client = await cluster.connected()
    await client.put("x", "0")
    n1 = cluster["n1"]
    n1.holds.add("propose")
    put = start(client.put("x", "1"))
    await cluster.timing.run_ms(3_000)
    n1.release()
    await put

    assert 1 == len(n1.connections)
    assert len(n1.asked("ping")) >= 3


async def test_a_resumed_client_reads_pending_replies_before_timing_out(cluster: FakeCluster) -> None:
    """1. A write is in flight. 2. This process is paused for a minute, while the reply waits in the socket. 3. The reply is accepted."""
    client = await cluster.connected()
    await client.put("x", "0")
    put = start(client.put("x", "1"))
    await asyncio.sleep(0)
    cluster.timing.jump_ms(60_000)
    await cluster.timing.run_ms(2)

    await put


async def test_requests_beyond_the_connection_window_are_queued(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.cluster.client.connection.IN_FLIGHT_MAX", 10)
    client = await cluster.connected()
    await client.put("x", "0")
    n1 = cluster["n1"]
    n1.holds.add("propose")
    puts = [start(client.put(f"k{number}", "v")) for number in range(100)]
    await spin(100)

    assert 10 == n1.held_count
    n1.release()
    await asyncio.gather(*puts)
    assert 101 == len(cluster.writes)


async def test_an_idle_client_runs_no_timer(cluster: FakeCluster) -> None:
    client = await cluster.connected(exactly_once=False)
    await client.put("x", "0")
    await cluster.timing.run_ms(500)

    assert 0 == cluster.timing.timer_count


async def test_a_garbled_reply_closes_the_connection_and_the_write_is_retried(cluster: FakeCluster) -> None:
    client = await cluster.connected()
    await client.put("x", "0")
    n1 = cluster["n1"]

    def garble(connection: ServerConnection, id: int, group: str, command: bytes) -> None:
        n1.handlers.clear()
        connection.send(b"\xc1\xc1\xc1")

    n1.handlers["propose"] = garble
    put = start(client.put("x", "1"))

    await cluster.finish(put)
    assert b"1" == await value_of(client, "x")


async def test_a_client_restricted_to_given_nodes_discovers_no_others_and_reads_from_them(cluster: FakeCluster) -> None:
    client = await cluster.connected(endpoints=cluster["n2"].address, only_given=True, spread_reads=True)
    cluster.apply(plain(commands.encode(commands.put(b"x", b"1"))))
    found = await cluster.finish(client.get("x"))

    assert found is not None and b"1" == found.value
    assert [] == cluster["n1"].asked("query") + cluster["n3"].asked("query")
    with pytest.raises(Unavailable, match=r"1 of 1 nodes is responding"):
        await cluster.finish(client.put("x", "2", timeout=0.2))
    assert [] == cluster["n1"].asked("status")

    await client.close()


async def test_an_unresolvable_name_does_not_block_other_nodes(cluster: FakeCluster) -> None:
    """The name server is silent for one name, and knows nothing of another."""
    silent: asyncio.Future[list[Address]] = asyncio.get_running_loop().create_future()

    async def look_up(host: str, port: int) -> Sequence[Address]:
        if host == "silent.test":
            return await silent
        if host == "unknown.test":
            raise NotResolved("Name or service not known")
        return await resolve(host, port)

    client = await cluster.connected(endpoints=f"silent.test:7001,unknown.test:7001,{cluster.endpoints}", resolve=look_up)
    await client.put("x", "1")

    assert b"1" == await value_of(client, "x")

    named = cluster.client(endpoints="silent.test:7001,unknown.test:7001", resolve=look_up)
    with pytest.raises(Unavailable) as caught:
        await cluster.finish(named.start(timeout=0.3))

    assert "no node can be reached: 0 of 2 nodes are responding" in caught.value.message
    assert "silent.test:7001: the host name has not been resolved yet; check that the DNS server is responding" in caught.value.message
    assert "unknown.test:7001: cannot resolve the host name (Name or service not known)" in caught.value.message


async def test_an_error_distinguishes_an_unresponsive_process_from_a_leaderless_cluster(cluster: FakeCluster) -> None:
    cluster["n1"].is_silent = True
    cluster.lead(None)
    silent = cluster.client(endpoints=cluster["n1"].address, only_given=True)
    with pytest.raises(Unavailable, match=r"no node can be reached: .* accepts connections but has not responded yet"):
        await cluster.finish(silent.start(timeout=0.2))

    both = await cluster.connected(endpoints=f"{cluster['n1'].address},{cluster['n2'].address}", only_given=True)
    with pytest.raises(Unavailable, match=r"no leader: 1 of 2 nodes is responding \(n2"):
        await cluster.finish(both.put("x", "1", timeout=0.2))


@pytest.mark.parametrize("timeout", [0.1, None], ids=["timed out", "cancelled"])
async def test_a_silent_leader_is_abandoned_after_one_request_that_gave_up_early(cluster: FakeCluster, timeout: float | None) -> None:
    client = await cluster.connected()
    await client.put("x", "0")
    await until(lambda: all(endpoint.name for endpoint in client._network.endpoints))
    cluster["n1"].is_silent = True
    cluster.lead("n2")
    get = start(client.get("x", timeout=timeout))
    await cluster.timing.run_ms(200 if timeout else 10)
    assert get.cancel() if timeout is None else get.exception()
    await cluster.timing.run_ms(1_500)

    assert b"0" == (await cluster.finish(client.get("x", timeout=0.1))).value


async def test_a_busy_leader_is_pinged_later_and_is_not_asked_for_its_status(cluster: FakeCluster) -> None:
    client, n1 = await cluster.connected(), cluster["n1"]
    await client.put("x", "0")
    status_count = len(n1.asked("status_of"))
    n1.holds |= {"propose", "ping"}
    put = start(client.put("x", "1"))
    [connection] = n1.connections
    connection.send(BUSY_FRAME)
    await cluster.timing.run_ms(900)
    assert not n1.asked("ping")

    await cluster.timing.run_ms(500)
    assert (1, status_count) == (len(n1.asked("ping")), len(n1.asked("status_of")))
    n1.release()
    await put


async def test_a_client_that_finds_the_new_leader_at_once_does_not_connect_to_the_old_one(cluster: FakeCluster) -> None:
    client = await cluster.connected()
    await client.put("x", "0")
    await until(lambda: all(each.is_responsive for each in client._network.endpoints))
    cluster.lead("n2")
    [connection] = cluster["n1"].connections
    connection.abort("the node has failed")
    await client.put("x", "1")

    assert not cluster["n1"].connections


async def test_a_message_that_arrives_with_a_busy_signal_restores_the_usual_ping(cluster: FakeCluster) -> None:
    client, n1 = await cluster.connected(), cluster["n1"]
    await client.put("x", "0")
    n1.holds.add("propose")
    put = start(client.put("x", "1"))
    [connection] = n1.connections
    connection.send(BUSY_FRAME)
    connection.notify("news", [])
    await cluster.timing.run_ms(500)

    assert n1.asked("ping")
    n1.release()
    await put


@pytest.mark.parametrize("are_abandoned", [False, True])
async def test_a_client_reconnects_only_if_its_backlog_consists_of_abandoned_requests(cluster: FakeCluster, are_abandoned: bool) -> None:
    client = await cluster.connected()
    backlog: list[int] = []
    cluster["n1"].handlers["query"] = lambda connection, id, *_: backlog.append(id)
    [served], connection = cluster["n1"].connections, client._leader.connection
    assert connection is not None
    *earlier, last = [start(client._requests.send(connection, "query", ("default", 0, b""), 60_000)) for _ in range(31)]
    await until(lambda: len(backlog) == 31)
    for request in earlier if are_abandoned else ():
        request.cancel()
    for id in backlog:
        served.reply(id, b"")
        await cluster.timing.run_ms(60)
    await asyncio.gather(*earlier, last, return_exceptions=True)

    assert are_abandoned != connection.is_open


async def test_a_process_with_a_slow_event_loop_still_connects(cluster: FakeCluster) -> None:
    client = cluster.client(timeout=600)
    started = asyncio.ensure_future(client.start())
    for _ in range(500):
        cluster.timing.jump_ms(400)
        cluster.timing.pass_ms(0)
        await asyncio.sleep(0)

    assert client is started.result()


async def test_a_node_of_a_release_before_the_oldest_supported_one_gets_no_request(cluster: FakeCluster) -> None:
    for node in cluster.nodes.values():
        node.protocol = 9

    with pytest.raises(Unavailable, match=r"runs a release before 0\.6\.0, .*; upgrade to 0\.6\.0 first"):
        await cluster.finish(cluster.client().put("x", "1"))

    assert [] == [each for node in cluster.nodes.values() for each in node.asked("propose")]
