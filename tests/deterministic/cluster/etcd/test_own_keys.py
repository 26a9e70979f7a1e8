"""An etcd client that works on the whole store neither sees nor deletes the keys of Quorate's primitives."""

import pytest

from quorate.cluster.kv_api import codes, commands, limits
from quorate.primitives.backends.interface import PREFIX
from tests.deterministic.cluster.etcd.scripted import settle
from tests.support.waiting import until

OWN = [PREFIX.encode() + b"lock/a", PREFIX.encode() + b"queue/b"]
OTHERS = [b"/registry", b"_quorate", b"_quorate0", b"app"]
RANGES = {
    "all keys": (b"\0", b"\0", OTHERS),
    "a shorter prefix": (b"_", b"`", OTHERS[1:3]),
    "up to the middle": (b"\0", OWN[1], OTHERS[:2]),
    "the prefix itself": (b"_quorate/", b"_quorate0", OWN),
}
each_range = pytest.mark.parametrize(("key", "range_end", "expected"), RANGES.values(), ids=RANGES)


async def fill(node, value: bytes = b"1") -> None:
    await node.do(*(commands.put(key, value) for key in OWN + OTHERS))


def remaining(node) -> set[bytes]:
    return set(node.machine.store.index)


async def read(node, **fields):
    return (await node.call("Range", serializable=True, **fields)).responses[0]


@each_range
async def test_a_read_skips_them(node, key, range_end, expected):
    await fill(node)
    revision = node.machine.revision
    await node.do(commands.delete(OWN[0]), commands.put(OWN[0], b"2"))
    for options in ({}, {"revision": revision}, {"sort_target": 1}):
        found = await read(node, key=key, range_end=range_end, **options)
        assert (len(expected), set(expected)) == (found.count, {each.key for each in found.kvs})
    page = await read(node, key=key, range_end=range_end, limit=2, sort_order=2)
    assert (expected[::-1][:2], len(expected) > 2) == ([each.key for each in page.kvs], page.more)


@each_range
@pytest.mark.parametrize("value", [b"1", bytes(limits.BULK_BYTES // 2 + 1)], ids=["small", "bulk"])
@pytest.mark.parametrize("is_in_txn", [False, True])
async def test_a_deletion_skips_them(node, key, range_end, expected, value, is_in_txn):
    await fill(node, value)
    request = {"key": key, "range_end": range_end}
    call = await (node.call("Txn", success=[{"request_delete_range": request}]) if is_in_txn else node.call("DeleteRange", **request))
    await node.commit_forwarded()
    response = call.responses[0].responses[0].response_delete_range if is_in_txn else call.responses[0]
    assert (len(expected), {*OWN, *OTHERS} - {*expected}) == (response.deleted, remaining(node))


async def test_a_deletion_whose_previous_pairs_come_from_the_history_skips_them(node):
    await fill(node)
    call = await node.call("DeleteRange", key=b"\0", range_end=b"\0", prev_kv=True)
    node.leader.proposals.pop()[1].set_result(codes.refusal(codes.TOO_LARGE, "too large", 0))
    await settle()
    await node.barrier()
    await until(lambda: node.leader.proposals)
    await node.commit_forwarded()
    await until(lambda: call.is_ended)
    assert (OTHERS, set(OWN)) == ([each.key for each in call.responses[0].prev_kvs], remaining(node))


@each_range
async def test_a_watch_skips_them(node, key, range_end, expected):
    call = await node.watch(key=key, range_end=range_end)
    await fill(node)
    assert expected == [event.kv.key for response in call.take() for event in response.events]


async def test_a_log_that_an_earlier_release_may_replay_ignores_the_flag(node):
    node.machine.version = limits.HIDING_VERSION - 1
    await fill(node)
    await node.do((codes.DELETE_RANGE, b"", b"", 0, codes.HIDES_OWN))
    assert set() == remaining(node)
