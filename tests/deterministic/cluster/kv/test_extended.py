"""The limits, the version gate, the quota rules and the permissions of extended transactions and selections."""

import traceback
from types import SimpleNamespace
from typing import Any

import pytest
from msgpack import packb

from quorate import txn
from quorate.cluster.kv import decoder, selection, views
from quorate.cluster.kv.costs import is_coordination
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.named_leases import leases_in
from quorate.cluster.kv.permissions import required_permissions
from quorate.cluster.kv_api import codes, commands, limits
from quorate.cluster.kv_api.commands import Operation, encode
from quorate.cluster.kv_api.decoding import decode_range, decode_transaction, error_of
from quorate.cluster.kv_api.limits import SCANNED_KEYS_MAX, SORTED_BYTES_PER_KEY, TXN_DEPTH_MAX, TXN_OPERATIONS_MAX, VALUE_BYTES_MAX
from quorate.cluster.kv_api.queues import Demand, exchange_jobs
from quorate.cluster.kv_api.results import KeyLocked, TxnResult
from quorate.cluster.replica.group_machine import UnknownCommands
from quorate.cluster.wire.dispatch import CLIENT_FRAME_MAX
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import BadRequest, TooLarge
from tests.contracts.machine import entry, image
from tests.deterministic.cluster.kv.keyvalues import World

OLDEST = txn.range(prefix="k/", sort_by="create_revision", limit=1)


def filled(count: int, value: bytes = b"v") -> World:
    """Returns a machine whose keys were created in descending order, each at a revision of its own."""
    world = World()
    world.machine.store.put_each((codes.PUT, b"k/%05d" % number, value) for number in reversed(range(count)))
    return world


def commit(world: World, *steps: Any, when: Any = ()) -> TxnResult:
    return decode_transaction(world.apply(txn.nested(when=when, then=steps)))


def nested(depth: int, *steps: Operation) -> Operation:
    return txn.nested(then=steps if depth == 1 else [nested(depth - 1, *steps)])


def test_a_scan_of_ten_thousand_keys_is_served_and_a_longer_one_is_refused() -> None:
    world = filled(SCANNED_KEYS_MAX)
    [oldest] = commit(world, OLDEST).results
    assert ([b"k/09999"], SCANNED_KEYS_MAX, True) == ([item.key for item in oldest.items], oldest.total, oldest.more)

    world.apply(txn.put("k/more", "v"))
    for scan in OLDEST, txn.range(prefix="k/", min_mod_revision=1, limit=1), txn.nested(when=[txn.exists(prefix="k/")]):
        with pytest.raises(TooLarge, match="at most 10000 keys"):
            commit(world, txn.put("written", "v"), scan)
    assert isinstance(error_of(world.machine.query(encode(OLDEST))), TooLarge)
    assert b"written" not in world.machine.store.records

    now = world.machine.revision
    page, count = commit(world, txn.range(prefix="k/", limit=2, revision=now), txn.range(count_only=True, revision=now)).results
    assert (2, SCANNED_KEYS_MAX + 1) == (len(page.items), count.total)


def test_during_an_upgrade_deletions_that_examine_the_same_keys_again_count_as_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(KeyValueMachine, "newest_version", 3)
    monkeypatch.setattr(selection, "SCANNED_KEYS_MAX", 10)
    everything = commands.delete_range(prefix="k/")
    commit(filled(20), *(commands.delete_range(prefix=f"k/{number:05}") for number in range(20)))
    commit(filled(10), everything, everything)

    with pytest.raises(TooLarge):
        commit(filled(10), everything, everything, everything)


def test_the_scans_of_a_transaction_share_one_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "SCANNED_KEYS_MAX", 10)
    commit(filled(5), OLDEST, OLDEST)
    commit(filled(5, bytes(SORTED_BYTES_PER_KEY)), txn.range(sort_by="value"))

    with pytest.raises(TooLarge):
        commit(filled(5), OLDEST, OLDEST, OLDEST)
    with pytest.raises(TooLarge):
        commit(filled(6, bytes(SORTED_BYTES_PER_KEY)), txn.range(sort_by="value"))
    with pytest.raises(TooLarge):
        commit(filled(7), *[txn.range(count_only=True, revision=1)] * 2)


@pytest.mark.interpreted("patches Past.add")
def test_hundreds_of_reads_of_the_past_scan_the_history_once(monkeypatch: pytest.MonkeyPatch) -> None:
    world, scanned, add = filled(600), [], views.Past.add
    monkeypatch.setattr(views.Past, "add", lambda past, events: add(past, scanned.extend(events) or events))

    result = commit(world, txn.put("x", "v"), *(txn.get(b"k/%05d" % number, revision=number + 1) for number in range(500)))

    assert [False] * 300 + [True] * 200 == [each.item is not None for each in result.results[1:]]
    assert 599 == len(scanned)


def test_a_read_that_looks_back_over_too_many_changes_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selection, "SCANNED_CHANGES_MAX", 10)
    world = filled(12)
    commit(world, txn.get("other", revision=2))
    commit(world, txn.get("k/00011", revision=1))  # The key has not changed since, so the history is not needed.

    with pytest.raises(TooLarge):
        commit(world, txn.get("other", revision=1))


def test_two_of_the_largest_values_are_returned_and_a_larger_result_is_refused_whole() -> None:
    world = filled(3, bytes(VALUE_BYTES_MAX))
    whole = txn.range(prefix="k/", min_mod_revision=1)

    result = world.apply(txn.nested(then=[txn.get("k/00000"), txn.put("k/00001", "", keep_value=True, previous=True)]))
    assert 2 * VALUE_BYTES_MAX < len(result) < CLIENT_FRAME_MAX
    assert 3 == len(decode_range(world.machine.query(encode(txn.range(min_mod_revision=1, keys_only=True)))).items)

    assert isinstance(error_of(world.machine.query(encode(whole))), TooLarge)
    for steps in [whole], [txn.get("k/00000")] * 3, [txn.delete_range(prefix="k/", previous=True)]:
        with pytest.raises(TooLarge, match="results exceed"):
            commit(world, *steps)
    assert 3 == len(world.machine.store.records)


def test_the_values_that_a_transaction_keeps_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "KEPT_BYTES_MAX", 10)
    world, keep = filled(1, b"12345"), txn.put("k/00000", "", keep_value=True)
    commit(world, keep, keep)

    with pytest.raises(TooLarge, match="can keep at most"):
        commit(world, keep, keep, keep)


def test_the_depth_and_the_operations_of_all_branches_are_limited() -> None:
    world, half = World(), [txn.get("k")] * (TXN_OPERATIONS_MAX // 2 - 1)
    decode_transaction(world.apply(nested(TXN_DEPTH_MAX, txn.put("k", "v"))))
    commit(world, txn.nested(then=half, otherwise=half), when=[txn.exists("k")])

    with pytest.raises(TooLarge, match="levels deep"):
        commit(world, txn.nested(otherwise=[nested(TXN_DEPTH_MAX - 1)]))
    with pytest.raises(TooLarge, match="512 operations"):
        commit(world, txn.nested(when=[txn.exists("k")], then=half, otherwise=half), when=[txn.exists("k")])


def damaged(value: Any) -> list[Any]:
    """Returns every copy of a nested list in which one element is missing or is replaced by something else."""
    found: list[Any] = [None, -1, 1 << 63, 1.5, True, "text", b"", b"k" * 5_000, [], {}]
    if isinstance(value, (list, tuple)):
        for at, element in enumerate(value):
            found += [[*value[:at], *value[at + 1 :]], *([*value[:at], each, *value[at + 1 :]] for each in damaged(element))]
    return found


def test_a_malformed_transaction_or_selection_gets_an_error_result_and_changes_nothing() -> None:
    steps = [txn.put("k/00000", "v", must_exist=True), OLDEST, txn.get("k", revision=1), txn.range(revision=1)]
    valid = txn.nested(when=[txn.exists(prefix="k/")], then=[txn.nested(when=[txn.absent("x")], then=steps)])
    for command in map(encode, damaged(valid)):
        machine = filled(2).machine
        before = image(machine)
        if error_of(machine.apply(entry(1, command))) is not None:
            assert before == image(machine)
        assert {bool} == {type(machine.adds_data(command)), type(is_coordination(command))}
    for query in damaged(OLDEST):
        error_of(filled(2).machine.query(encode(query)))


def test_a_key_that_a_prepared_branch_has_locked_cannot_be_written_by_a_nested_transaction() -> None:
    world = World()
    world.apply(commands.prepare("branch", 1, [], [], [(b"k", b"v", 0)]))

    with pytest.raises(KeyLocked):
        commit(world, nested(2, txn.put("k", "v")))


# Versions


def test_an_extended_transaction_is_neither_applied_nor_batched_before_command_version_3() -> None:
    world, command = World(), nested(1, txn.put("k", "v"))
    world.machine.version = 2
    assert not world.machine.can_batch([encode(command)])
    with pytest.raises(UnknownCommands):
        world.apply(command)
    # The previous release cannot read a version from this encoding, and refuses the command with an error result.
    assert isinstance(error_of(world.machine.apply(entry(2, b"\xdc\x00\x04" + encode(command)[1:]))), BadRequest)

    world.machine.version = 3
    assert world.machine.can_batch([encode(command), encode(txn.put("k", "v"))])
    assert 1 == decode_transaction(world.apply(command)).revision


def test_the_older_commands_know_none_of_the_new_forms() -> None:
    world = filled(1)
    for comparisons, step in ([txn.exists(prefix="k/")], txn.get("k")), ([], OLDEST), ([], nested(1)), ([], txn.get("k", revision=1)):
        assert isinstance(error_of(world.apply((codes.TXN, comparisons, [step], []))), BadRequest)

    world.apply((codes.TXN, [], [txn.put("k/00000", "new", keep_value=True)], []))
    world.apply(txn.put("missing", "new", must_exist=True))
    assert [b"new", b"new"] == [item.value for item in world.ask(txn.range()).items]


def test_only_a_transaction_that_needs_it_is_sent_as_an_extended_one() -> None:
    plain = [txn.put("k", "v", lease=1, keep_lease=True), txn.get("k"), txn.range("a", "b", descending=True), txn.delete("k")]
    as_before = [5, [[1, b"k", 0, 0]], [[1, b"k", b"v", 1, 2], [16, b"k"], [17, b"a", b"b", 0, 0, 4], [2, b"k"]], []]
    assert packb(as_before) == encode(commands.transaction([txn.absent("k")], plain))

    new = [nested(1), OLDEST, txn.range(max_create_revision=1), txn.range(revision=1), txn.get("k", revision=1)]
    for step in *new, txn.put("k", "", keep_value=True), txn.put("k", "", must_exist=True):
        assert codes.EXTENDED_TXN == commands.transaction([], [step])[0] == commands.transaction([], plain, [step])[0]
    assert codes.EXTENDED_TXN == commands.transaction([txn.absent("a", end="")], plain)[0]


# The quota and permissions


@pytest.mark.parametrize(
    ("step", "adds_data", "may_use_reserve"),
    [(OLDEST, False, False), (txn.delete("k"), False, True), (txn.put("k", "v"), True, False), (txn.put("k", "", lease=1), True, True)],
)
def test_the_quota_sees_the_operations_of_nested_transactions(step: Operation, adds_data: bool, may_use_reserve: bool) -> None:
    command = encode(txn.nested(then=[OLDEST], otherwise=[nested(2, step)]))

    assert (adds_data, may_use_reserve) == (KeyValueMachine().adds_data(command), is_coordination(command))


def permissions(operation: object) -> set[Permission]:
    replica: Any = SimpleNamespace(group="g", machine=KeyValueMachine(), applier=SimpleNamespace(index=0))
    return set(required_permissions(replica, encode(operation)))


def test_every_comparison_and_operation_at_every_level_needs_its_permission() -> None:
    inner = txn.nested(when=[txn.absent(prefix="a/")], then=[OLDEST], otherwise=[txn.put("w", "", keep_value=True)])
    reading = Permission(Verb.READ, "g", b"k/", b"k0")
    expected = {Permission.of_key(Verb.READ, "g", b"c"), Permission(Verb.READ, "g", b"a/", b"a0"), Permission.of_key(Verb.WRITE, "g", b"w")}

    assert expected | {reading} == permissions(txn.nested(when=[txn.exists("c")], otherwise=[inner]))
    assert {reading} == permissions(OLDEST)
    assert {Permission(Verb.READ, "g", None)} == permissions(nested(2))


def test_an_exchange_of_jobs_needs_rights_on_the_whole_queue_and_on_the_key_of_its_turn() -> None:
    needed = permissions(exchange_jobs(b"q/", [], Demand(turn=b"t")))

    assert {Permission(verb, "g", b"q/", b"q0") for verb in (Verb.READ, Verb.WRITE)} | {Permission.of_key(Verb.WRITE, "g", b"t")} <= needed
    assert [7] == leases_in(encode(exchange_jobs(b"q/", [], Demand(1, 7))))


def test_a_malformed_part_needs_rights_on_the_whole_group_and_hides_no_other_permission() -> None:
    everything, written = {Permission(Verb.READ, "g"), Permission(Verb.WRITE, "g")}, Permission.of_key(Verb.WRITE, "g", b"w")
    malformed: Any = [txn.nested(when=[(1, 2)]), (codes.EXTENDED_TXN, 1, 2, 3)]

    assert everything | {written} == permissions(txn.nested(then=[txn.put("w", "v")], otherwise=malformed))
    with pytest.raises(TooLarge):
        permissions(nested(2, *[txn.get("k")] * TXN_OPERATIONS_MAX))


@pytest.mark.interpreted("inspects the decoder's stack")
def test_nested_transactions_are_decoded_without_a_deeper_stack(monkeypatch):
    depths = []
    monkeypatch.setattr(decoder, "checked_key", lambda key: depths.append(len(traceback.extract_stack())) or key)
    nested = get = (codes.GET, b"k")
    for _ in range(5):
        nested = (codes.EXTENDED_TXN, [], [get, nested], [])
    decoder.decode_read(nested)

    assert [depths[0]] * 6 == depths
