"""When a client opens a relayed connection, how it leaves one, and what happens when the relay or the destination fails."""

import asyncio
import re
from contextlib import aclosing

import pytest

from quorate import Lock
from quorate.cluster.client import network
from quorate.cluster.client.connection import Connection
from quorate.cluster.client.relays import Relays
from quorate.cluster.kv_api import commands
from quorate.cluster.node import ports
from quorate.cluster.node.relays.forwarding import HANDSHAKES_MAX, Relay
from quorate.cluster.replicated_log import Consistency
from quorate.cluster.wire.dispatch import pack
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANYBODY
from quorate.cluster.wire.splice import Splice
from quorate.cluster.wire.tcp import connect
from quorate.errors import BadRequest, Forbidden, QuorateError, Unavailable, Uncertain
from quorate.testkit.engine_simulator.world.policy import Rule
from quorate.testkit.engine_simulator.world.schedule import MILLISECOND, SECOND
from quorate.testkit.node_simulator.disk import SimulatedDisk
from quorate.testkit.node_simulator.packets.paths import both_ways
from quorate.testkit.node_simulator.streams import resolve
from tests.deterministic.cluster.relays.routes import ROUTES, Site, coordinator_of, site
from tests.support.cycles import no_reference_cycles

full = pytest.mark.full


class Load:
    """Starts a write at a fixed interval, without waiting for the earlier ones."""

    def __init__(self, here: Site, client, interval_s: float = 0.02) -> None:
        self._here, self._client, self._is_on = here, client, True
        self._writes = []
        here.do(client.put("opened", ""))
        self._task = here.process.spawn(self._run(interval_s))

    async def _run(self, interval_s: float):
        while self._is_on:
            self._writes.append(asyncio.ensure_future(self._client.put("key", "")))
            await asyncio.sleep(interval_s)
        return await asyncio.gather(*self._writes, return_exceptions=True)

    def end(self) -> tuple[list[int], set[type]]:
        """Returns the revisions in the order of the calls, and the kinds of failures. Checks that no write was applied twice."""
        self._here.cluster.run_for(SECOND)
        self._is_on = False
        self._here.until(self._task.done)
        failures = {type(each) for each in self._task.result() if isinstance(each, QuorateError)}
        revisions = [each.revision for each in self._task.result() if not isinstance(each, QuorateError)]
        assert Uncertain in failures or len(revisions) == self._here.operate(self._here.operator.get("key")).version
        return revisions, failures


async def line_to(node: str) -> Connection:
    connection = Connection(on_notification=lambda *_: None, on_closed=lambda *_: None)
    await connect(lambda: connection, await resolve(node, 7001))
    return connection


def call(here: Site, connection: Connection, method: str, *params: object) -> object:
    async def send():
        return await connection.call(method, params, 0)

    return here.do(send())


def revisions_across_a_return(seed: int) -> list[int]:
    with site(seed) as here:
        here.cluster.set(both_ways("app", "n3"), Rule(delay_ns=30 * MILLISECOND))
        client = ROUTES["broken paths"](here)
        grant = here.do(Lock("job", on=client, ttl=5).acquire())
        load = Load(here, client)
        assert [("n3", "n1")] == here.relayed()
        here.heal("app", "n1")
        here.until(lambda: not here.relayed())
        revisions, failures = load.end()

        assert (set(), False) == (failures, grant.lost.is_set())
        return revisions


@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=full) for seed in range(2, 6))])
def test_a_busy_client_returns_to_the_direct_path_and_keeps_the_order_of_its_writes(seed):
    revisions = revisions_across_a_return(seed)
    assert sorted(revisions) == revisions


@full
def test_writes_overtake_each_other_if_the_client_moves_at_once(monkeypatch):
    async def move_at_once(relays, old, new):
        await asyncio.gather(*(sender.resume(new) for sender in relays.senders if sender.pause(old)))
        return True

    monkeypatch.setattr(Relays, "_move", move_at_once)
    revisions = revisions_across_a_return(1)
    assert sorted(revisions) != revisions


@full
def test_a_subscription_and_a_watch_survive_the_return_to_the_direct_path():
    async def work(client):
        async with (
            client.watch("key") as watch,
            coordinator_of(client) as coordinator,
            aclosing(coordinator.messages("orders", group="billing")) as messages,
        ):
            await client.put("key", "1")
            await coordinator.send("orders", "first")
            first = await anext(messages)
            here.heal("app", "n1", "n2")
            await asyncio.sleep(15)
            assert [("n3", "n2")] == here.relayed()
            await first.ack()
            await client.put("key", "2")
            await coordinator.send("orders", "second")
            second = await anext(messages)
            assert "second" == second.body
            await second.ack()
            assert [b"1", b"2"] == [(await anext(watch)).current.value for _ in range(2)]

    with site() as here:
        here.do(work(ROUTES["broken paths"](here)))
        here.until(lambda: not here.relayed())


@full
def test_a_long_poll_neither_delays_the_return_to_the_direct_path_nor_fails():
    with site() as here:
        held = []
        here.ports("n1").methods["poll"] = Method(lambda *request: held.append(request), (), ANYBODY)
        client = ROUTES["broken paths"](here)
        polling = here.process.spawn(client.call("poll", timeout=60))
        here.until(lambda: held)
        here.heal("app", "n1")
        here.until(lambda: client._leader.connection is not None and client._leader.connection.peer_name == "n1:7001")

        here.cluster.run_for(2 * SECOND)
        [(connection, id)] = held
        here.cluster.hosts["n1"].process.call(connection.reply, id, "done")
        here.until(lambda: polling.done() and not here.relayed())
        assert "done" == polling.result()


FAILURES = {
    "kill": lambda here, name: here.cluster.hosts[name].crash(power_loss=False),
    "power loss": lambda here, name: here.cluster.hosts[name].crash(power_loss=True),
    "pause": lambda here, name: here.cluster.hosts[name].pause(),
    "stop": lambda here, name: here.cluster.hosts[name].stop(),
    "isolation": lambda here, name: here.cut(name, *(here.cluster.hosts.keys() - {name})),
}


@full
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("failure", FAILURES)
def test_an_ordinary_failover_opens_no_relay(failure, seed, monkeypatch):
    asked = []
    monkeypatch.setattr(Relay, "_relay", lambda *request: asked.append(request))
    with site(seed) as here:
        load = Load(here, here.client())
        FAILURES[failure](here, "n1")
        here.cluster.run_for(4 * SECOND)

        assert (set(), []) == (load.end()[1], asked)


@pytest.mark.exhaustive(keep=8)
@full
@pytest.mark.parametrize("failure", FAILURES)
@pytest.mark.parametrize("victim", ["relay", "destination"])
@pytest.mark.parametrize("behind", [(), ("n3", "n3", "n2")], ids=["broken path", "balancer"])
def test_writes_are_applied_once_and_a_lock_is_kept_when_a_node_of_the_path_fails(behind, victim, failure):
    with site() as here:
        here.cut("app", "n1")
        client = here.client(behind=behind, timeout=10)
        grant = here.do(Lock("job", on=client, ttl=10).acquire())
        load = Load(here, client, 0.05)
        [(relay, destination)] = here.relayed()
        FAILURES[failure](here, relay if victim == "relay" else destination)
        here.cluster.run_for(11 * SECOND)

        assert (set(), False) == (load.end()[1], grant.lost.is_set())


@pytest.fixture
def handshake_timeout(monkeypatch):
    """Gives a connection attempt the timeout that it has with TLS. A balancer accepts it even if the chosen node does not respond."""
    monkeypatch.setattr(network, "CONNECT_MS_MAX", network.CONNECT_MS_MAX + network.LOGIN_MS_MAX)


@full
@pytest.mark.parametrize("is_busy", [True, False], ids=["busy", "idle"])
@pytest.mark.parametrize(("victim", "connection_count"), [("n1", 1), ("n3", 2)], ids=["leader", "relay"])
def test_a_client_keeps_its_lock_when_a_balancer_keeps_choosing_a_lost_node(victim, connection_count, is_busy, handshake_timeout):
    with site() as here:
        client = here.client(behind=[victim] * (connection_count + 2) + ["n2"] * 9)
        grant = here.do(Lock("job", on=client, ttl=10).acquire())
        load = Load(here, client, 0.5 if is_busy else 11)
        here.cluster.run_for(2 * SECOND)
        here.cut(victim, "app", *(here.cluster.hosts.keys() - {victim}))
        here.cluster.run_for(11 * SECOND)

        assert not grant.lost.is_set()
        here.heal(victim, "app", *(here.cluster.hosts.keys() - {victim}))
        assert set() == load.end()[1]


@full
def test_a_new_client_connects_although_a_balancer_first_chooses_a_lost_node(handshake_timeout):
    with site() as here:
        here.cut("app", "n3")

        assert here.do(here.client(behind=["n3", "n3", "n1"]).put("key", "")).revision


@full
def test_an_error_behind_a_balancer_describes_each_node_once():
    with site() as here:
        client = here.client(behind=["n1"])
        here.do(client.put("key", ""))
        here.cut("app", "n1")
        with pytest.raises(Uncertain) as failure:
            here.do(client.put("key", ""))

        assert ["0 of 3 nodes"] == re.findall(r"\d of \d nodes", failure.value.message)


@full
@pytest.mark.parametrize(("is_drained", "expected"), [(True, set()), (False, {Uncertain})])
def test_a_relay_that_stops_fails_no_write_that_cannot_be_retried(is_drained, expected, monkeypatch):
    if not is_drained:
        monkeypatch.setattr(Relay, "drain", lambda *_: asyncio.sleep(0))
    with site(rule=Rule(delay_ns=10 * MILLISECOND)) as here:
        here.cut("app", "n1")
        load = Load(here, here.client(exactly_once=False))
        [(relay, _)] = here.relayed()
        here.cluster.hosts[relay].stop()
        here.until(lambda: not here.cluster.hosts[relay].is_up)

        assert expected == load.end()[1]


@full
@pytest.mark.parametrize("loss", ["partition", "removal", "kill"])
def test_a_relay_ends_an_idle_connection_when_it_loses_the_destination(loss):
    with site() as here:
        call(here, line := here.do(line_to("n3")), "relay", "n2", "", "")
        assert "n2" == call(here, line, "identity")["node"]
        if loss == "removal":
            here.operate(here.operator.remove_member("n2"))
        else:
            FAILURES["kill"](here, "n2") if loss == "kill" else here.cut("n3", "n2")

        here.until(lambda: not line.is_open and not here.relayed(), 15)


def test_a_node_relays_only_to_members_and_only_once():
    with site() as here:
        line = here.do(line_to("n3"))
        for method, rest in (("can_relay", ()), ("relay", ("", ""))):
            for name in ("n4", "n1:7000", "operator", ""):
                with pytest.raises(Unavailable, match="relays only to members"):
                    call(here, line, method, name, *rest)
        with pytest.raises(Forbidden, match="only another node"):
            call(here, line, "serve_relayed", "n2", 1, False, b"")
        call(here, line, "relay", "n1", "", "")

        [served] = here.ports("n1").relayed.relay_of
        assert ("app", "") == (served.peer_name.partition(":")[0], served.member)
        with pytest.raises(BadRequest, match="cannot be relayed again"):
            call(here, line, "relay", "n2", "", "")
        with pytest.raises(Forbidden, match="only another node"):
            call(here, line, "serve_relayed", "n2", 1, False, b"")
        gauges = {name: here.cluster.hosts[name].node.samples() for name in ("n1", "n3")}
        assert {("n1", "destination"), ("n3", "relay")} == {
            (name, each.labels["role"]) for name, samples in gauges.items() for each in samples if "relayed" in each.name and each.value
        }


@full
def test_a_connection_with_the_beginning_of_another_request_is_not_relayed():
    async def send(line):
        answer = line.call("relay", ("n1", "", ""), 0)
        line.send(pack((0, 7, "ping", ()))[:-1])
        await answer

    with site() as here, pytest.raises(BadRequest, match="no further request"):
        here.do(send(here.do(line_to("n3"))))


@full
def test_a_relayed_connection_counts_towards_the_limit_of_both_nodes(monkeypatch):
    with site() as here:
        here.operate(here.operator.close())
        here.cluster.run_for(SECOND)
        monkeypatch.setattr(ports, "CONNECTIONS_MAX", 2)
        for _ in range(2):
            call(here, here.do(line_to("n3")), "relay", "n1", "", "")

        refused = here.do(line_to("n3"))
        here.until(lambda: not refused.is_open)
        assert "n3 cannot accept more clients" in refused.closing_error.message
        with pytest.raises(Unavailable, match="n1 cannot accept more clients"):
            call(here, here.do(line_to("n2")), "relay", "n1", "", "")


@full
def test_a_relay_holds_little_for_a_client_that_does_not_read():
    async def ask(line):
        line.transport.pause_reading()
        answers = [line.call("query", ("default", 0, query), 0) for _ in range(12)]
        await asyncio.sleep(3)
        held_bytes = budget.used_bytes
        line.transport.resume_reading()
        return held_bytes, await asyncio.gather(*answers)

    with site() as here:
        here.operate(here.operator.put("large", bytes(1 << 20)))
        query, budget = commands.encode(commands.get("large")), here.cluster.hosts["n3"].node.budgets.unsent
        call(here, line := here.do(line_to("n3")), "relay", "n1", "", "")
        held_bytes, answers = here.do(ask(line))

        assert 0 < held_bytes < 2 << 20
        assert all(len(answer) > 1 << 20 for answer in answers)
        here.until(lambda: not budget.used_bytes)


@full
def test_a_relayed_connection_leaves_no_reference_cycles():
    with site() as here, no_reference_cycles(("quorate.cluster",)):
        call(here, line := here.do(line_to("n3")), "relay", "n1", "", "")
        line.abort("the test has finished")
        here.until(lambda: not here.relayed() and not here.ports("n1").relayed.relay_of)


@full
def test_a_large_value_passes_a_thin_link_to_the_relay_once(monkeypatch):
    opened = []
    monkeypatch.setattr(Splice, "__init__", lambda *arguments, init=Splice.__init__: opened.append(init(*arguments)))
    with site(packet_level=True) as here:
        client = ROUTES["forwarded port"](here)
        here.cluster.paths.limit("app", 250_000)
        lease = here.do(client.lease(ttl=5))
        here.do(client.put("large", bytes(1_400_000), timeout=20))

        assert 1_400_000 == len(here.do(client.get("large", timeout=20)).value)
        assert (False, True) == (lease.lost.is_set(), len(opened) <= 2)


@full
def test_a_member_with_a_new_disk_is_replaced_through_a_forwarded_port():
    with site() as here:
        (host := here.cluster.hosts["n2"]).crash(power_loss=False)
        host.disk = SimulatedDisk(host.rng, lambda: None)
        host.start()
        here.cluster.run_for(3 * SECOND)
        client = here.do(ROUTES["forwarded port"](here).start())

        assert host.node.opened.directory.storage == here.do(client.replace_member("n2")).storage
        with pytest.raises(Unavailable, match="relayed only to members"):
            here.do(client.add_member("n4", peer_address="n4:7000", client_address="n4:7001"))


@full
def test_a_client_that_has_lost_the_direct_path_frees_its_lock_when_it_closes():
    with site() as here:
        client = here.client()
        here.do(Lock("job", on=client, ttl=30).acquire())
        here.cluster.run_for(6 * SECOND)
        here.cut("app", "n1")
        here.cluster.streams.reset("app", "n1")
        here.cluster.run_for(SECOND)
        assert [] == here.relayed()
        here.do(client.close())

        acquiring = here.process.spawn(Lock("job", on=here.client()).acquire())
        here.until(acquiring.done, 5)
        assert acquiring.result().token


@full
def test_connections_do_not_pile_up_behind_a_balancer_during_an_outage():
    with site() as here:
        here.operate(here.operator.close())
        FAILURES["kill"](here, "n1")
        FAILURES["kill"](here, "n2")
        writing = here.process.spawn(here.client(behind=["n3"]).put("key", "", timeout=60))

        assert not here.cluster.run_until(lambda: len(here.ports("n3").connections) > 2, 20 * SECOND)
        here.cluster.hosts["n1"].start()
        here.until(writing.done)
        assert writing.result().revision


@full
def test_many_clients_behind_a_balancer_follow_a_failover():
    async def write(clients):
        return await asyncio.gather(*(client.put("key", "") for client in clients))

    with site() as here:
        clients = [here.client(behind=["n3"], only_given=True) for _ in range(3 * HANDSHAKES_MAX)]
        here.do(write(clients))
        here.operate(here.operator.transfer_leadership(to="n2"))
        here.do(write(clients))

        assert len(clients) == here.relayed().count(("n3", "n2"))
        assert 2 * len(clients) == here.operate(here.operator.get("key")).version


@full
def test_a_local_read_with_only_given_nodes_is_never_relayed():
    with site() as here:
        client = here.client(behind=["n3"], only_given=True)
        here.do(client.put("key", "old"))
        here.cluster.run_for(SECOND)
        here.cluster.hosts["n3"].node.peers.on_message = lambda *_: None
        here.do(client.put("key", "new"))

        assert {b"old"} == {here.do(client.get("key", consistency=Consistency.LOCAL)).value for _ in range(4)}


@full
@pytest.mark.parametrize("only_given", [False, True])
def test_watches_and_spread_reads_leave_a_cut_off_node_behind_a_balancer(only_given):
    async def watch_once(client):
        await client.get("key", consistency=Consistency.LOCAL)
        async with client.watch("key") as watch:
            assert [] == here.relayed()
            return (await anext(watch)).current.value

    with site() as here:
        watching = here.process.spawn(watch_once(here.client(behind=["n3", "n2"], only_given=only_given)))
        reader = here.client(behind=["n3", "n2"], only_given=only_given, spread_reads=True, timeout=10)
        assert None is here.do(reader.get("key"))
        here.cluster.run_for(SECOND)
        here.cut("n3", "n1", "n2")
        here.operate(here.operator.put("key", "new"))

        assert b"new" == here.do(reader.get("key")).value
        here.until(watching.done)
        assert b"new" == watching.result()
