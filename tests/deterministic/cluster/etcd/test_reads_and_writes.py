"""Reads and writes while leaders change: what is retried, what is waited for, and which errors clients get."""

import asyncio
import json
from itertools import pairwise

import msgpack
import pytest
from structlog.testing import capture_logs

from quorate.cluster.etcd import keys, locks, status
from quorate.cluster.etcd.messages import pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.translation import Transaction, bounds
from quorate.cluster.kv.forwarding import HOLD_MS_MAX, Forwarder
from quorate.cluster.kv_api import codes, commands, limits
from quorate.cluster.kv_api.limits import KEY_BYTES_MAX
from quorate.errors import LeaseNotFound, NotLeader, Overloaded, SessionExpired, Unavailable, Uncertain
from quorate.protocols.core import Configuration, Entry, Kind, Member, Reason, RequestRefused
from tests.deterministic.cluster.etcd.scripted import RecordedPeer, ScriptedNode, settle
from tests.support.waiting import until


async def lead(node):
    node.world.replica._check_leadership()
    assert node.world.replica.is_leader


async def commit_proposal(node):
    *_, (data, token) = node.world.core.all("propose")
    await node.world.commit(Entry(node.world.core.commit + 1, 1, token, Kind.COMMAND, data))
    await settle()


async def test_the_leader_proposes_a_write_itself_and_without_a_task(node):
    await lead(node)
    task_count = len(asyncio.all_tasks())
    call = await node.call("Put", key=b"a", value=b"1")
    assert (task_count, []) == (len(asyncio.all_tasks()), node.leader.proposals)

    await commit_proposal(node)
    assert 2 == call.responses[0].header.revision


async def test_a_follower_responds_once_it_has_applied_the_write_itself(node):
    call = await node.call("Put", key=b"a", value=b"1")
    [(_, result)] = node.leader.proposals
    result.set_result(msgpack.packb([codes.OK, 2]))
    await settle()
    assert not call.is_ended

    await node.do(commands.put("a", "1"))
    assert 2 == call.responses[0].header.revision


async def test_a_follower_forwards_a_bounded_part_of_the_writes_of_each_connection(node):
    heavy = RecordedPeer(node.budgets)
    calls = [await node.call("Put", peer=heavy, key=b"heavy", value=bytes(100_000)) for _ in range(60)]
    await asyncio.sleep(0.02)
    await node.call("Put", key=b"light")
    assert len(node.leader.proposals) < 52
    assert b"light" in node.leader.proposals[-1][0]

    while not all(call.responses for call in calls):
        await until(lambda: node.leader.proposals)
        await node.commit_forwarded()
    assert {} == node.world.replica.pacer._forwarded


async def test_a_follower_logs_that_it_cannot_forward_but_not_for_every_write(node):
    with capture_logs() as lines:
        for elapsed_ms in (0, 1_000, 10_000):
            node.world.clock.pass_ms(elapsed_ms)
            await node.call("Put", key=b"a")
            node.leader.proposals.pop()[1].set_exception(Unavailable("n2: connection refused"))
            await settle()

    assert ["n2: connection refused"] * 2 == [line["reason"] for line in lines if "could not forward" in line["event"]]


async def test_a_key_beyond_the_limit_of_its_lease_gets_an_error_that_clients_do_not_retry(node, monkeypatch):
    monkeypatch.setattr(limits, "LEASE_KEYS_MAX", 1)
    await node.do(commands.lease_grant_with_id(60_000, 7), commands.put("a", "", lease=7))
    call = await node.call("Put", key=b"b", lease=7)
    await node.commit_forwarded()

    assert status.Code.FAILED_PRECONDITION == call.error[0]
    assert "lease 7" in call.error[1]


@pytest.mark.parametrize("revision", [1, 2])
async def test_a_second_compaction_at_one_revision_fails(node, revision):
    await node.do(commands.put("a", ""), commands.compact(revision - 1))
    call = await node.call("Compact", revision=revision)
    await node.barrier()
    await settle()

    assert status.COMPACTED == call.error


async def test_a_compaction_fails_if_another_one_reaches_the_log_first(node):
    await node.do(commands.put("a", ""))
    call = await node.call("Compact", revision=2)
    await node.barrier()
    await settle()
    await node.do(commands.compact(1))
    await node.commit_forwarded()

    assert status.COMPACTED == call.error


async def test_a_log_of_the_previous_release_refuses_the_compaction_that_cannot_be_repeated(node):
    node.machine.version = 3
    await node.do((*commands.compact(1), True))

    assert 0 == node.machine.history.compacted


@pytest.mark.parametrize("in_background", [None, lambda work: None], ids=["freed", "not freed yet"])
async def test_a_large_deletion_returns_its_previous_pairs_although_it_is_compacted_first(node, in_background):
    node.machine.store.in_background = in_background
    pairs = [(b"k%d" % number, bytes([number]) * 900_000) for number in range(5)]
    await node.do(*(commands.put(*pair) for pair in pairs))
    call = await node.call("DeleteRange", key=b"k", range_end=b"l", prev_kv=True)
    node.leader.proposals.pop()[1].set_result(codes.refusal(codes.TOO_LARGE, "too large", 0))
    await settle()
    await node.barrier()
    [(_, result)] = await until(lambda: node.leader.proposals)
    await node.do(commands.delete_range(prefix="k"), commands.put("k0", "later"), commands.compact(8))
    await until(lambda: node.machine.history.compacted)
    result.set_result(msgpack.packb([codes.OK, 7, 5]))
    await until(lambda: call.is_ended)

    assert pairs == [(kv.key, kv.value) for kv in call.responses[0].prev_kvs]


async def test_the_keep_alives_of_all_streams_share_a_barrier_and_are_not_confirmed_before_it(node):
    await lead(node)
    await node.do(*(commands.lease_grant_with_id(id * 10_000, id) for id in (1, 2, 3)))
    calls = [await node.call("LeaseKeepAlive") for _ in range(3)]
    for id, call in enumerate(calls, 1):
        await call.request(pb.LeaseKeepAliveRequest(ID=id))
    for expected in ([], [10]):
        assert expected == [response.TTL for call in calls for response in call.responses]
        await node.barrier()
        await settle()

    assert [10, 20, 30] == [call.responses[0].TTL for call in calls]


@pytest.mark.parametrize("order", [(1, 2), (2, 1)])
async def test_a_renewal_is_not_confirmed_late_because_another_lease_of_its_stream_waits(node, order):
    is_released, ttls_ms = asyncio.Event(), {1: 2_000, 2: 60_000}

    async def keep_alive(method, group, id, repeatable):
        if id == 2:
            await is_released.wait()
        if id not in ttls_ms:
            raise LeaseNotFound("expired")
        return ttls_ms[id]

    node.leader.call = keep_alive
    call = await node.call("LeaseKeepAlive")
    await call.request(*(pb.LeaseKeepAliveRequest(ID=id) for id in order))
    early = call.take()
    node.world.clock.pass_ms(3_000)
    del ttls_ms[1]
    is_released.set()
    await until(lambda: len(early + call.responses) == 2)

    assert order == tuple(each.ID for each in early + call.responses)
    assert [2] == [each.ID for each in call.responses if each.TTL]


async def test_a_node_without_a_leader_holds_a_keep_alive_and_then_sends_the_client_elsewhere(node):
    await node.do(commands.lease_grant_with_id(60_000, 1))
    node.world.core.leader = None
    call = await node.call("LeaseKeepAlive")
    await call.request(pb.LeaseKeepAliveRequest(ID=1))
    await asyncio.sleep(1)
    assert not call.is_ended

    node.world.clock.pass_ms(HOLD_MS_MAX)
    await until(lambda: call.is_ended)
    assert ([], Code.UNAVAILABLE) == (call.responses, call.error[0])


async def test_the_leases_of_a_stream_share_a_checkpoint_although_one_has_expired(node, monkeypatch):
    await node.do(*(commands.lease_grant_with_id(60_000, id) for id in range(2, 100)))
    reported, cleared, singles = set(), set(), []

    def forward(forwarder, replica, grants, respond, *, is_idle):
        reported.update(id for id, _ in grants)
        respond([id in cleared for id, _ in grants])

    async def leader(method, group, leases, **options):
        singles.append(leases)
        cleared.update(reported)
        if leases == 1:
            raise LeaseNotFound("expired")
        return 60_000

    node.leader.call = leader
    monkeypatch.setattr(Forwarder, "forward", forward)
    call = await node.call("LeaseKeepAlive")
    await call.request(*(pb.LeaseKeepAliveRequest(ID=id) for id in range(1, 100)))
    await until(lambda: len(call.responses) == 99)

    assert ([0] + [60] * 98, 16) == ([each.TTL for each in call.responses], len(singles))


@pytest.mark.parametrize("method", ["Put", "DeleteRange", "Unlock"])
async def test_a_cancelled_write_is_not_retried_but_counts_against_its_connection_for_a_while(node, method):
    call = await node.call(method, key=b"a")
    _, attempts = node.leader.proposals.pop()
    await call.cancel()
    assert attempts.cancelled()
    assert node.world.replica.pacer._forwarded

    await until(lambda: not node.world.replica.pacer._forwarded)
    assert ([], True) == (node.leader.proposals, call.is_ended)


async def test_a_campaign_that_is_cancelled_while_there_is_no_leader_writes_nothing(node):
    node.world.core.leader = None
    call = await node.call("Campaign", name=b"e", lease=7, value=b"outdated")
    await call.cancel()
    assert [] == node.leader.proposals

    node.world.core.leader = "n2"
    await node.barrier()
    await until(lambda: call.is_ended)
    assert [] == node.leader.proposals


async def test_a_follower_that_cannot_apply_an_acknowledged_write_reports_a_timeout(node):
    call = await node.call("Put", key=b"a")
    node.leader.proposals[0][1].set_result(msgpack.packb([codes.OK, 2]))
    await asyncio.sleep(8)

    assert status.TIMED_OUT == call.error


async def test_a_grant_whose_barrier_fails_is_not_reported_as_definite(node):
    call = await node.call("LeaseGrant", TTL=5)
    await node.commit_forwarded()
    node.world.clock.pass_ms(8_000)
    await node.no_barrier()
    await settle()

    assert status.TIMED_OUT == call.error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (Unavailable(), status.NO_LEADER),
        (NotLeader(), status.NO_LEADER),
        (Uncertain(), status.TIMED_OUT),
        (SessionExpired(), status.TIMED_OUT),
        (Overloaded(), status.TOO_MANY_REQUESTS),
        (Overloaded(quota_bytes=1), status.NO_SPACE),
        (Overloaded(low_on_disk="n1, n2"), status.NO_SPACE),
    ],
)
async def test_only_a_write_that_had_no_effect_gets_the_no_leader_error(node, error, expected):
    call = await node.call("Put", key=b"a")
    node.leader.proposals[0][1].set_exception(error)
    await settle()

    assert expected == call.error


@pytest.mark.parametrize("reason", [Reason.NOT_LEADER, Reason.SUPERSEDED])
async def test_a_write_that_a_deposed_leader_certainly_lost_is_forwarded(node, reason):
    await lead(node)
    call = await node.call("Put", key=b"a")
    effects = node.world.effects()
    effects.refused = [RequestRefused(node.world.core.all("propose")[-1][1], reason)]
    await node.world.turn(effects)
    await settle()
    await node.commit_forwarded()

    assert 2 == call.responses[0].header.revision


async def test_a_write_that_a_leader_may_have_committed_is_not_sent_again(node):
    await lead(node)
    call = await node.call("Put", key=b"a")
    node.world.applier.fail_proposals_until(1 << 64, "n1 is no longer the leader")
    await settle()

    assert (status.TIMED_OUT, []) == (call.error, node.leader.proposals)


async def test_a_write_waits_for_a_key_that_a_distributed_transaction_has_locked(node):
    await lead(node)
    await node.do(commands.prepare("branch", 1, [], [], [(b"a", b"theirs", 0)]))
    call = await node.call("Put", key=b"a", value=b"ours", prev_kv=True)
    await commit_proposal(node)
    await node.commit_forwarded()
    assert not call.is_ended

    await node.do(commands.finish("branch", 1, commit=True))
    await asyncio.sleep(0.1)
    await node.commit_forwarded()
    assert b"theirs" == call.responses[0].prev_kv.value


async def test_a_read_waits_for_a_barrier_and_outlasts_an_election(node):
    call = await node.call("Range", key=b"a")
    await node.no_barrier()
    await settle()
    await node.do(commands.put("a", "1"))
    assert not call.is_ended

    await node.barrier()
    await settle()
    assert [b"1"] == [kv.value for kv in call.responses[0].kvs]


async def test_a_read_without_a_leader_is_not_retried_until_there_is_one(node):
    call = await node.call("Range", key=b"a")
    for _ in range(2):
        await node.no_barrier()
        await settle()
    await asyncio.sleep(0.2)
    assert [] == node.world.core.all("read")

    node.world.replica.leader_wait.observe(2, "n2")
    await settle()
    await node.barrier()
    await settle()
    assert 1 == len(call.responses)


async def test_a_transaction_that_only_compares_is_linearizable(node):
    call = await node.call("Txn", compare=[{"key": b"a", "target": "VERSION", "version": 0}])
    await node.do(commands.put("a", "1"))
    await node.barrier()
    await settle()

    assert not call.responses[0].succeeded
    assert [] == node.leader.proposals


async def test_a_nested_transaction_that_only_compares_is_linearizable(node):
    call = await node.call("Txn", success=[{"request_txn": {"compare": [{"key": b"a", "target": "VERSION", "version": 0}]}}])
    await node.do(commands.put("a", "1"))
    await node.barrier()
    await settle()

    assert not call.responses[0].responses[0].response_txn.succeeded


async def test_the_reads_of_one_barrier_are_built_in_the_turns_of_the_transport(node):
    calls, turns = [await node.call("Range", key=b"a") for _ in range(3)], []
    for call in calls:
        call.when_room = turns.append
    await node.barrier()
    await settle()
    assert not any(call.is_ended for call in calls)

    turns[0]()
    assert [True, False, False] == [call.is_ended for call in calls]


async def test_a_read_is_not_built_while_its_client_has_no_room(node):
    call = await node.call("Range", key=b"a")
    call.room_count = 0
    await node.barrier()
    assert [] == call.responses

    await call.make_room()
    assert call.is_ended


async def test_a_large_range_is_complete_and_from_one_revision_although_the_store_changes(node):
    store = node.machine.store
    for number in range(6_000):
        store.put_each([(1, b"k%05d" % number, b"v" * 300)])
    call = await node.call("Range", key=b"k", range_end=b"l", serializable=True)
    turn_count = 0
    while not call.is_ended:
        store.write([(b"k%05d" % (5_999 - turn_count), None)], store.revision + 1)
        turn_count += 1
        await asyncio.sleep(0)

    [response] = call.responses
    assert turn_count > 1, "the event loop ran during the read"
    assert (6_001, 6_000, 6_000, False) == (response.header.revision, response.count, len(response.kvs), response.more)
    assert (1, []) == (call.large_count, store.views)


async def test_a_range_above_the_size_limit_is_refused_and_not_truncated(node, monkeypatch):
    monkeypatch.setattr(keys, "RESPONSE_BYTES_MAX", 1_000)
    await node.do(commands.put("a", "x" * 600), commands.put("b", "x" * 600))
    call = await node.call("Range", key=b"a", range_end=b"c", serializable=True)

    assert ([], status.Code.INVALID_ARGUMENT) == (call.responses, call.error[0])


async def test_a_new_store_gets_an_empty_revision_before_its_first_call(tmp_path):
    node = await ScriptedNode(tmp_path).open(new=True)
    assert (await node.call("Status")).responses, "the status needs no quorum"
    calls = [await node.call("Range", key=b"a", serializable=True) for _ in range(2)]
    await node.commit_forwarded()
    await node.commit_forwarded()
    await node.close()

    assert [1, 1] == [call.responses[0].header.revision for call in calls]
    assert 1 == node.machine.revision


async def test_calls_are_refused_until_the_upgrade_is_finished(tmp_path):
    node = await ScriptedNode(tmp_path).open()
    node.api._group, node.machine.version = None, 2
    call = await node.call("Put", key=b"a")
    page = node.api.page("/health", {})
    is_healthy, reason = page.status == 200, json.loads(page.body)["reason"]
    await node.close()

    assert status.Code.UNAVAILABLE == call.error[0]
    assert "quorate upgrade finish" in call.error[1]
    assert (False, call.error[1]) == (is_healthy, reason)


async def test_a_node_that_is_still_starting_refuses_a_write_with_a_definite_error(node, monkeypatch):
    def not_hosted(group):
        raise Unavailable("n1 is not serving yet")

    node.api._group, node.machine.version = None, 0
    before_the_log = await node.call("Put", key=b"a")
    monkeypatch.setattr(node, "replica", not_hosted)

    assert status.NO_LEADER == before_the_log.error == (await node.call("Put", key=b"a")).error


async def test_the_term_in_the_header_is_that_of_the_applied_entries(node):
    node.world.core.term = 9  # The node is a candidate.
    assert 1 == (await node.call("Status")).responses[0].header.raft_term

    await node.do(commands.put("a", ""))
    header = (await node.call("Status")).responses[0].header
    assert 9 == header.raft_term
    assert header.cluster_id and header.member_id


async def test_the_cleanup_of_a_cancelled_lock_call_spares_the_key_of_its_retry(node):
    await node.do(*(commands.lease_grant_with_id(60_000, id) for id in (1, 2)), commands.put("lock/1", "", lease=1))
    first = await node.call("Lock", name=b"lock", lease=2)
    await node.commit_forwarded()
    await first.cancel()
    retry = await node.call("Lock", name=b"lock", lease=2)
    node.leader.proposals.reverse()  # The retry overtakes the cleanup.
    await node.commit_forwarded()
    await node.commit_forwarded()
    assert not retry.is_ended

    await node.do(commands.delete("lock/1"))
    await node.barrier()
    await settle()
    assert b"lock/2" == retry.responses[0].key


async def test_a_contender_gives_up_its_place_when_cancelled_and_fails_when_its_lease_ends(node):
    await node.do(*(commands.lease_grant_with_id(60_000, id) for id in (1, 2, 3)), commands.put("lock/1", "", lease=1))
    cancelled, expired = await node.call("Lock", name=b"lock", lease=2), await node.call("Lock", name=b"lock", lease=3)
    await node.commit_forwarded()
    await node.commit_forwarded()
    await cancelled.cancel()
    await node.commit_forwarded()
    assert [b"lock/1", b"lock/3"] == sorted(node.machine.store.records)
    assert not expired.is_ended

    await node.do(commands.lease_revoke(3))
    assert "mutex: session is expired" == expired.error[1]


async def test_the_cleanup_of_a_cancelled_lock_call_spares_a_lock_that_its_lease_has_acquired_meanwhile(node):
    await node.do(*(commands.lease_grant_with_id(60_000, id) for id in (1, 2)), commands.put("lock/1", "", lease=1))
    retry = await node.call("Lock", name=b"lock", lease=2)
    await node.commit_forwarded()
    late = await node.call("Lock", name=b"lock", lease=2)
    await node.commit_forwarded()
    await late.cancel()
    await node.do(commands.delete("lock/1"))
    await node.barrier()
    await settle()
    assert b"lock/2" == retry.responses[0].key

    await node.commit_forwarded()
    assert [b"lock/2"] == list(node.machine.store.records)


async def test_a_cancelled_retry_of_a_lock_call_gives_up_its_place_although_the_queue_moves(node):
    await node.do(*(commands.lease_grant_with_id(60_000, id) for id in (1, 2, 3)))
    await node.do(*(commands.put(f"lock/{id}", "", lease=id) for id in (1, 2, 3)))
    retry = await node.call("Lock", name=b"lock", lease=3)
    await node.commit_forwarded()
    await retry.cancel()
    await node.do(commands.delete("lock/2"))
    while node.leader.proposals:
        await node.commit_forwarded()

    assert [b"lock/1"] == list(node.machine.store.records)


async def test_a_lock_call_whose_key_is_written_does_not_get_the_no_leader_error(node):
    await node.do(commands.lease_grant_with_id(60_000, 1))
    call = await node.call("Lock", name=b"lock", lease=1)
    await node.commit_forwarded()
    node.world.clock.pass_ms(8_000)
    await node.no_barrier()
    await settle()

    assert status.TIMED_OUT == call.error


@pytest.mark.parametrize("method", ["Lock", "Campaign"])
async def test_a_contender_does_not_wait_on_a_stopped_replica(node, method):
    await node.do(*(commands.lease_grant_with_id(60_000, id) for id in (1, 2)), commands.put("lock/1", "", lease=1))
    call = await node.call(method, {b"hasleader": b"true"}, name=b"lock", lease=2)
    await node.commit_forwarded()
    node.world.core.leader = None
    node.world.clock.pass_ms(10_000)
    await asyncio.sleep(1)
    assert call.is_open, "its key is written, so the call must not fail for lack of a leader"

    node.world.replica.fail(OSError("the disk is gone"))
    await asyncio.sleep(1)
    assert "the disk is gone" in call.error[1]


async def test_only_a_few_contenders_search_their_queue_in_one_turn_of_the_event_loop(node, monkeypatch):
    searches, read = [], locks.read_in_slices
    monkeypatch.setattr(locks, "read_in_slices", lambda *arguments: searches.append(None) or read(*arguments))
    calls = [await node.call("Leader", name=b"e") for _ in range(40)]
    await node.barrier()
    counts = [0]
    while not all(call.is_ended for call in calls):
        counts.append(len(searches))
        await asyncio.sleep(0)

    assert max(after - before for before, after in pairwise([*counts, len(searches)])) <= 8


async def test_an_observer_outlasts_a_compaction_of_the_revision_that_it_reads(node):
    call = await node.call("Observe", name=b"e")
    await node.do(commands.put("e/1", "a"), commands.compact(2))
    await node.barrier()
    await settle()
    assert call.is_open

    await node.commit_forwarded()
    assert [b"a"] == [response.kv.value for response in call.responses]


async def test_an_observer_sees_every_value_of_the_leader_and_nothing_of_the_others(node):
    call = await node.call("Observe", name=b"e")
    await node.barrier()
    await node.do(
        *(commands.put(key, value) for key, value in [("e/1", "a"), ("e/2", "x"), ("e/1", "b"), ("e/2", "c")]), commands.delete("e/1")
    )
    for _ in range(5):
        await settle()

    assert [b"a", b"b", b"c"] == [response.kv.value for response in call.responses]


def put(key):
    return {"request_put": {"key": key}}


def delete(key, range_end=b""):
    return {"request_delete_range": {"key": key, "range_end": range_end}}


def nested(success=(), failure=()):
    return {"request_txn": {"success": success, "failure": failure}}


@pytest.mark.parametrize(
    "steps",
    [
        [put(b"a"), put(b"a")],
        [put(b"b"), delete(b"a", b"c")],
        [delete(b"a", b"\0"), put(b"b")],
        [put(b"a"), nested(failure=[put(b"a")])],
        [nested(failure=[put(b"a")]), nested([delete(b"a")])],
        [nested(failure=[delete(b"a")]), put(b"a")],
    ],
)
def test_a_key_that_one_path_writes_twice_is_refused(steps):
    with pytest.raises(RpcError, match="duplicate key"):
        Transaction(pb.TxnRequest(failure=steps))


def test_the_two_branches_and_two_deletions_may_name_the_same_key():
    steps = [nested([put(b"a")], [delete(b"a")]), delete(b"b"), delete(b"b", b"c"), put(b"c")]

    assert not Transaction(pb.TxnRequest(success=steps, failure=steps)).is_read_only


def test_a_bound_that_is_longer_than_any_key_selects_the_same_keys():
    longest = b"k" * KEY_BYTES_MAX
    start, _ = bounds(longest + b"\0" * 9, b"\0")
    _, end = bounds(b"a", longest + b"\0" * 9)

    assert longest < start == end
    assert KEY_BYTES_MAX + 1 == len(end)


@pytest.mark.parametrize(
    ("listen", "url"), [("0.0.0.0:9", "http://[fd00::1]:9"), ("[::]:9", "http://[fd00::1]:9"), ("db:9", "http://db:9")]
)
async def test_a_wildcard_host_is_advertised_as_the_host_of_the_client_address(node, listen, url):
    node.world.core.configuration = Configuration((Member("n1", 1, client_address="[fd00::1]:7001"),))
    node.api._address = listen

    assert url == node.api.url()


async def test_a_cancelled_campaign_does_not_overwrite_a_later_proclamation(node):
    await node.do(commands.lease_grant_with_id(60_000, 1))
    call = await node.call("Campaign", name=b"e", lease=1, value=b"old")
    await call.cancel()
    await node.do(commands.put("e/1", "new", lease=1))
    proclaimed = node.machine.store.records[b"e/1"]
    await node.commit_forwarded()

    assert (proclaimed, [], True) == (node.machine.store.records[b"e/1"], node.leader.proposals, call.is_ended)


async def test_a_campaign_on_a_lagging_node_still_sets_its_value(node):
    await node.do(commands.lease_grant_with_id(60_000, 1))
    call = await node.call("Campaign", name=b"e", lease=1, value=b"new")
    await node.do(commands.put("e/1", "old", lease=1))
    while node.leader.proposals:
        await node.commit_forwarded()
    await node.barrier()
    await until(lambda: call.responses)

    assert b"new" in node.machine.store.records[b"e/1"]


async def test_a_cancelled_grant_is_not_retried(node):
    call = await node.call("LeaseGrant", ID=7, TTL=60)
    await call.cancel()

    assert node.leader.proposals[0][1].cancelled()


async def test_a_cancelled_compaction_is_not_sent(node):
    call = await node.call("Compact", revision=1)
    await call.cancel()
    await node.barrier()
    await settle()

    assert [] == node.leader.proposals


async def test_writes_that_timed_out_do_not_block_their_connection_once_the_leader_responds(node):
    peer = RecordedPeer(node.budgets)
    calls = [await node.call("Put", peer=peer, key=b"a", value=bytes(100_000)) for _ in range(60)]
    for call in calls:
        await call.cancel()
    await node.call("Put", peer=peer, key=b"fresh")
    await node.barrier()
    await asyncio.sleep(0.1)

    assert b"fresh" in node.leader.proposals[-1][0][:20]


async def test_an_empty_store_has_a_size_that_etcdctl_can_divide_by(node):
    assert (await node.call("Status")).responses[0].dbSize > 0
