"""The puts that separate clients send in one turn share a log entry. Real nodes in virtual time."""

import pytest

from quorate.cluster.kv_api import commands
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.wire.batches import MERGED, WRITE_COUNT_MAX, decode_merged
from quorate.errors import NotLeader, Unavailable, Uncertain
from quorate.protocols.core import Kind
from quorate.protocols.shared import sessions
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.testkit.node_simulator.settings import CONSENSUS, RunSettings
from tests.deterministic.cluster.node.steps import LIMIT, do, is_quiet, unfinished_cluster
from tests.support.seeds import first_in_gate


class Responses(dict):
    """A responder that records the result or the error of each request."""

    reply = fail = dict.__setitem__


def replicas(cluster, *, leading):
    hosted = [(host, host.node.replica(DEFAULT_GROUP)) for host in cluster.hosts.values()]
    return next((host, replica) for host, replica in hosted if replica.is_leader == leading)


def propose_in_one_turn(cluster, envelopes, *, leading=True, then=lambda replica: None):
    """Returns the responses in the order of the requests."""
    (host, replica), responses = replicas(cluster, leading=leading), Responses()

    async def propose():
        for id, envelope in enumerate(envelopes):
            replica.propose_for(responses, id, envelope)
        then(replica)

    host.process.spawn(propose())
    assert cluster.run_until(lambda: len(responses) == len(envelopes), LIMIT)
    return [responses[id] for id in range(len(envelopes))]


def in_new_sessions(cluster, writes):
    assert cluster.run_until(lambda: is_quiet(cluster), LIMIT)
    opened = propose_in_one_turn(cluster, [sessions.open_session(bytes([number]) * 16, 60_000) for number in range(len(writes))])
    return [sessions.in_session(sessions.opened(each)[0], 1, 0, commands.encode(write)) for each, write in zip(opened, writes)]


@pytest.fixture
def merged_counts(monkeypatch):
    """The number of writes in each merged entry that has been committed, by log index."""
    handle_effects, counts = Replica.handle_effects, {}

    def counting(replica, effects):
        for entry in effects.committed:
            if entry.kind == Kind.COMMAND and entry.data[0] == MERGED:
                counts[entry.index] = len(decode_merged(entry.data))
        handle_effects(replica, effects)

    monkeypatch.setattr(Replica, "handle_effects", counting)
    return counts


@pytest.mark.parametrize("engine", first_in_gate(CONSENSUS))
def test_merged_puts_keep_their_order_and_their_own_results_and_are_applied_once(engine, merged_counts):
    with quiet_cluster(1, RunSettings(engine=engine)) as cluster:
        client, _ = cluster.client("c1")
        puts = [commands.put("key", str(number)) for number in range(WRITE_COUNT_MAX + 3)]
        envelopes = in_new_sessions(cluster, [*puts, commands.delete("key"), *puts[:2]])

        results = propose_in_one_turn(cluster, envelopes)

        assert [WRITE_COUNT_MAX, 3, 2] == list(merged_counts.values())
        assert len(envelopes) == len(set(results))
        assert results == propose_in_one_turn(cluster, envelopes)
        item = do(cluster, client.get("key"))
        assert (b"1", 2) == (item.value, item.version)


def test_puts_are_merged_only_after_the_upgrade_is_finished(merged_counts):
    with unfinished_cluster(RunSettings(nodes=1), 3) as cluster:
        client, _ = cluster.client("c1")
        envelopes = in_new_sessions(cluster, [commands.put("key", "value")] * 2)
        propose_in_one_turn(cluster, envelopes)
        assert {} == merged_counts

        do(cluster, client.call("finish_upgrade"))
        do(cluster, client.put("key", "value"))
        propose_in_one_turn(cluster, envelopes)
        assert [2] == list(merged_counts.values())


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("leading", "then", "error"),
    [
        (False, lambda replica: None, NotLeader),
        (True, lambda replica: replica.suspend("its state has diverged"), Unavailable),
        (True, lambda replica: replica.stop(), Unavailable),
    ],
    ids=["follower", "suspended", "stopped"],
)
def test_every_collected_put_gets_a_definite_error_if_it_cannot_be_proposed(leading, then, error, merged_counts):
    with quiet_cluster(1) as cluster:
        envelopes = in_new_sessions(cluster, [commands.put("key", "value")] * 3)

        assert [error] * 3 == list(map(type, propose_in_one_turn(cluster, envelopes, leading=leading, then=then)))
        assert {} == merged_counts


@pytest.mark.parametrize("later", [[], [commands.delete("key")]], ids=["in the turn", "before another command"])
def test_a_core_that_fails_on_collected_puts_is_not_used_again(later):
    with quiet_cluster(1) as cluster:
        envelopes = in_new_sessions(cluster, [commands.put("key", "value")] * 2 + later)
        (_, replica), calls = replicas(cluster, leading=True), []

        class BrokenCore:
            def __getattr__(self, name, core=replica.core):
                return getattr(core, name)

            def propose(self, *_):
                calls.append("propose")
                self.take = lambda: calls.append("take")
                raise RuntimeError("an invariant was violated")

        replica.core = replica.driver.core = BrokenCore()

        assert [Uncertain, Uncertain] + [Unavailable] * len(later) == list(map(type, propose_in_one_turn(cluster, envelopes)))
        assert ["propose"] == calls
