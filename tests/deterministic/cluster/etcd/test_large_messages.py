"""Large requests and responses of the etcd port take many steps, and only memory that has been reserved."""

import asyncio
import json

import pytest

from quorate.cluster.etcd.messages import pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.encoding import check_transaction
from quorate.cluster.etcd.transport.json_format import from_json_in_steps
from quorate.cluster.kv_api import commands
from quorate.cluster.replicated_log import Leadership
from quorate.protocols.core import Entry, Kind
from tests.deterministic.cluster.etcd.scripted import RecordedPeer
from tests.support.waiting import until


async def test_a_large_range_waits_for_the_memory_of_the_node_and_a_small_one_does_not(node):
    await node.do(commands.put("large", bytes(100_000)), commands.put("small", "1"))
    other = RecordedPeer(node.budgets).unsent
    other.take(node.budgets.unsent.room_bytes)
    large, small = [await node.call("Range", key=key, serializable=True) for key in (b"large", b"small")]
    await asyncio.sleep(0.1)
    assert (False, True) == (large.is_ended, small.is_ended)

    other.close()
    [response] = await until(lambda: large.responses)
    assert (100_000, 0) == (len(response.kvs[0].value), node.budgets.unsent.used_bytes)


@pytest.mark.parametrize("has_memory", [True, False])
async def test_the_large_result_of_a_write_becomes_a_response_outside_the_applier(node, monkeypatch, has_memory):
    await node.do(*(commands.put(f"k{number}", bytes(20_000)) for number in range(10)))
    proposed, node.world.replica.current_leadership = [], Leadership(1, True)
    monkeypatch.setattr(node.world.replica, "propose_for", lambda *arguments: proposed.append(arguments))
    call = await node.call("DeleteRange", key=b"k", range_end=b"l", prev_kv=True)
    RecordedPeer(node.budgets).unsent.take(0 if has_memory else node.budgets.unsent.bytes_max)
    [(write, id, command)] = proposed
    write.reply(id, node.world.applier.machine.apply(Entry(99, 1, 0, Kind.COMMAND, command)))
    assert [] == call.responses

    await until(lambda: call.is_ended)
    assert 10 == len(call.responses[0].prev_kvs) if has_memory else Code.RESOURCE_EXHAUSTED == call.error[0]


def test_a_transaction_with_far_too_many_operations_is_refused_before_it_is_decoded():
    check_transaction(pb.TxnRequest(success=[{"request_put": {"key": b"k", "value": b"\x12\0" * 100}}] * 512).SerializeToString())
    with pytest.raises(RpcError, match="too many operations"):
        check_transaction(pb.TxnRequest(failure=[{"request_txn": {"compare": [{}] * 3_000}}]).SerializeToString())


def test_a_json_request_is_converted_in_steps():
    assert len(list(from_json_in_steps(pb.TxnRequest, json.dumps({"compare": [{}] * 100}).encode()))) >= 100
