"""Branches of distributed transactions in one store: validated, locked, finished once."""

import pytest

from quorate.cluster.kv import locks
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv.locks import Rules
from quorate.cluster.kv_api import codes, commands, decoding
from quorate.cluster.kv_api.commands import Operation, Write, encode
from quorate.cluster.kv_api.limits import PREPARED_ITEMS_MAX
from quorate.cluster.kv_api.results import (
    BranchOutcome,
    FinishResult,
    GetResult,
    KeyChanged,
    KeyLocked,
    KeyValue,
    LeaseRevoked,
    PreparedList,
    PutResult,
)
from quorate.errors import BadRequest, LeaseNotFound, QuorateError, Refused, TooLarge
from quorate.protocols.shared.sessions import Sessions, open_session
from quorate.steps import run_at_once
from tests.contracts.machine import digest, entry, image, restore
from tests.deterministic.cluster.kv.keyvalues import World, copied
from tests.support.cluster.commands import decode

COMMITTED, ROLLED_BACK, UNKNOWN = BranchOutcome


@pytest.fixture
def world() -> World:
    world = World()
    for key in b"a", b"b", b"c":
        world.apply(commands.put(key, b"old"))
    return world


def prepare(id: str = "t1", *writes: Write, began: int = 1, reads: object = (), ranges: object = ()) -> Operation:
    return commands.prepare(id, began, list(reads), list(ranges), list(writes))  # type: ignore[call-overload]


def finish(id: str = "t1", *, commit: bool = True, began: int = 1) -> Operation:
    return commands.finish(id, began, commit=commit)


def value(world: World, key: bytes) -> bytes | None:
    item = decoding.decode_get(world.machine.query(encode(commands.get(key)))).item
    return None if item is None else item.value


def refusal(world: World, operation: Operation) -> str:
    error = decoding.error_of(world.apply(operation))
    assert error is not None
    return str(error)


WRITES_OF_B = [
    commands.put(b"b", b"new"),
    commands.put(b"b", b"new", previous=True),
    commands.delete(b"b"),
    commands.delete_range(b"a", b"c"),
    commands.compare_and_swap(b"b", b"old", b"new"),
    commands.transaction([], [commands.put(b"x", b"new"), commands.put(b"b", b"new")]),
    prepare("t2", (b"b", b"new", 0)),
]


@pytest.mark.parametrize("write", WRITES_OF_B)
@pytest.mark.parametrize(
    "held",
    [
        prepare("t1", (b"b", b"1", 0)),
        prepare("t1", reads=[(b"b", 2)]),
        prepare("t1", ranges=[(b"a", b"c", 3, 2)]),
    ],
)
def test_writes_to_the_keys_of_a_prepared_branch_are_refused_until_it_finishes(world: World, held: Operation, write: Operation) -> None:
    assert world.do(held) is None
    before = digest(world.machine)

    assert world.do(write) is KeyLocked
    assert "t1" in refusal(world, write)
    assert digest(world.machine) == before

    world.apply(finish(commit=False))
    assert not isinstance(world.do(write), type), "nothing holds the key any more"


def test_a_branch_that_has_read_what_another_will_write_is_not_prepared(world: World) -> None:
    world.apply(prepare("t1", (b"b", b"1", 0), (b"new", b"1", 0)))

    assert world.do(prepare("t2", reads=[(b"b", 2)])) is KeyLocked
    assert world.do(prepare("t2", ranges=[(b"m", b"z", 3, 0)])) is KeyLocked
    assert world.do(prepare("t2", reads=[(b"a", 1)], ranges=[(b"c", b"d", 3, 1)])) is None


def test_two_branches_may_read_the_same_key(world: World) -> None:
    assert world.do(prepare("t1", reads=[(b"b", 2)])) is None
    assert world.do(prepare("t2", reads=[(b"b", 2)], ranges=[(b"", b"", 3, 3)])) is None
    world.apply(finish("t1"))
    assert world.do(commands.put(b"b", b"new")) is KeyLocked
    world.apply(finish("t2"))
    assert world.do(commands.put(b"b", b"new")) == PutResult(4)


def test_the_writes_of_a_branch_become_visible_atomically_at_commit(world: World) -> None:
    world.apply(prepare("t1", (b"a", b"1", 0), (b"b", None, 0), (b"new", b"2", 0)))

    assert [b"old", b"old", None] == [value(world, key) for key in (b"a", b"b", b"new")]
    assert world.do(finish()) == FinishResult(COMMITTED, 4)
    assert [b"1", None, b"2"] == [value(world, key) for key in (b"a", b"b", b"new")]
    assert {4} == {revision for revision, *_ in world.machine.history.tail[-3:]}
    assert world.ask(commands.get(b"a")) == GetResult(4, KeyValue(b"a", b"1", 1, 4, 2))


@pytest.mark.parametrize(
    "changes",
    [
        [commands.put(b"b", b"old")],
        [commands.delete(b"b")],
        [commands.delete(b"b"), commands.put(b"b", b"old")],
        [commands.delete(b"a"), commands.put(b"aa", b"as many keys as before")],
    ],
)
def test_a_branch_is_refused_if_what_it_has_read_was_changed_since(world: World, changes: list[Operation]) -> None:
    for change in changes:
        world.apply(change)
    seen_key = prepare("t1", reads=[(b"b", 2)])
    seen_range = prepare("t1", ranges=[(b"a", b"c", 3, 2)])

    assert world.do(seen_range) is KeyChanged
    assert (world.do(seen_key) is KeyChanged) == any(change[1] == b"b" for change in changes)


def test_an_absent_key_that_was_read_must_still_be_absent(world: World) -> None:
    assert world.do(prepare("t1", reads=[(b"x", 0)])) is None
    assert world.do(commands.put(b"x", b"")) is KeyLocked
    world.apply(finish())
    world.apply(commands.put(b"x", b""))
    assert world.do(prepare("t2", reads=[(b"x", 0)])) is KeyChanged


def test_branch_commands_are_idempotent(world: World) -> None:
    write = prepare("t1", (b"a", b"1", 0))
    assert [None, None] == [world.do(write), world.do(write)]
    assert [FinishResult(COMMITTED, 4)] * 2 == [world.do(finish()), world.do(finish())]
    world.apply(commands.put(b"a", b"later"))

    assert world.do(write) is None, "as before, and without any effect"
    assert world.do(finish()) == FinishResult(COMMITTED, 4)
    assert value(world, b"a") == b"later"
    assert world.do(commands.put(b"a", b"free")) == PutResult(6)


@pytest.mark.parametrize("was_prepared", [True, False])
def test_a_branch_that_was_rolled_back_cannot_be_prepared_any_more(world: World, was_prepared: bool) -> None:
    if was_prepared:
        world.apply(prepare("t1", (b"a", b"1", 0)))
    assert world.do(finish(commit=False)) == FinishResult(ROLLED_BACK, 0)

    assert world.do(prepare("t1", (b"a", b"1", 0))) is Refused
    assert world.do(finish(commit=True)) == FinishResult(ROLLED_BACK, 0), "the result describes the store, not the request"
    assert world.do(commands.put(b"a", b"free")) == PutResult(4)


def test_up_to_version_3_a_rollback_holds_even_after_it_was_forgotten(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    world.machine.version = 3
    monkeypatch.setattr(locks, "ROLLBACKS_MAX", 2)
    for number in range(1, 5):
        world.apply(finish(f"t{number}", commit=False, began=number))

    assert len(world.machine.store.locks.outcomes.rolled_back) == 2
    assert [Refused] * 4 == [world.do(prepare(f"t{number}", (b"a", b"1", 0), began=number)) for number in range(1, 5)]
    assert world.do(prepare("t5", (b"a", b"1", 0), began=5)) is None


def test_from_version_4_a_forgotten_rollback_from_the_future_does_not_affect_other_branches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "ROLLBACKS_MAX", 1)
    world = World()
    world.machine.version = 3
    world.apply(finish("mistyped", commit=False, began=1 << 47))
    world.apply(finish("remembered", commit=False))
    restore(world.machine, [image(world.machine)])
    assert world.do(prepare("t1", (b"a", b"1", 0))) is Refused

    world.machine.version = world.machine.newest_version

    assert world.do(prepare("t1", (b"a", b"1", 0))) is None
    assert world.do(prepare("remembered")) is Refused


def test_a_commit_of_an_unprepared_branch_is_reported(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "ENDED_MAX", 1)
    for id in "t1", "t2":
        world.apply(prepare(id, began=5))
        world.apply(finish(id, began=5))

    assert world.do(finish("t1", began=5)) == FinishResult(COMMITTED, 0), "forgotten, and so it was prepared once"
    assert world.do(finish("t3", began=6)) == FinishResult(UNKNOWN, 0)


def test_a_lease_outlives_the_branches_that_hold_its_keys_or_will_put_some_on_it(world: World) -> None:
    for _ in range(2):
        world.apply(commands.lease_grant(1_000))
    mine, other = (lease.id for lease in world.machine.leases)
    world.apply(commands.put(b"a", b"leased", lease=mine))
    world.apply(prepare("t1", (b"a", b"1", 0), (b"b", b"2", other)))
    expiries = [commands.lease_expire(id, id, 1) for id in (mine, other)]

    assert [KeyLocked, KeyLocked] == [world.do(expiry) for expiry in expiries]
    assert world.do(commands.lease_revoke(other)) is KeyLocked
    world.apply(finish())
    assert [LeaseRevoked(5, 0), LeaseRevoked(6, 1)] == [world.do(expiry) for expiry in expiries]
    assert [b"1", None] == [value(world, key) for key in (b"a", b"b")]


def test_a_refused_expiry_is_proposed_again(world: World) -> None:
    world.apply(commands.lease_grant(1_000))
    [lease] = world.machine.leases
    world.apply(commands.put(b"a", b"leased", lease=lease.id))
    world.apply(prepare("t1", (b"a", b"1", lease.id)))
    list(world.machine.due(0, 1))
    [expiry] = world.machine.due(1_000, 1)
    world.index += 1

    assert world.do(decode(expiry)) is KeyLocked
    world.apply(finish())
    [again] = world.machine.due(5_000, 1)
    assert world.do(decode(again)) == LeaseRevoked(6, 1)


def test_prepared_branches_and_outcomes_survive_a_snapshot(world: World) -> None:
    world.apply(prepare("t1", (b"a", b"1", 0), reads=[(b"b", 2)], ranges=[(b"c", b"d", 3, 1)]))
    world.apply(prepare("t2"))
    world.apply(finish("t2"))
    world.apply(finish("t3", commit=False))
    copy = World(copied(world.machine), world.index)

    assert digest(copy.machine) == digest(world.machine)
    assert world.ask(commands.prepared()) == copy.ask(commands.prepared())
    assert [KeyLocked] * 3 == [copy.do(commands.put(key, b"")) for key in (b"a", b"b", b"c")]
    assert copy.do(prepare("t3")) is Refused
    assert [FinishResult(COMMITTED, 3), FinishResult(COMMITTED, 4)] == [copy.do(finish("t2")), copy.do(finish("t1"))]
    assert copy.machine.store.locks.byte_count == 0


def test_a_frozen_state_keeps_its_branches(world: World) -> None:
    world.apply(prepare("t1", (b"a", b"1", 0)))
    before = image(world.machine)
    encode_it = world.machine.freeze()
    world.apply(finish())

    assert b"".join(encode_it()) == before


def test_prepared_branches_are_listed(world: World) -> None:
    for id in "t2", "t1", "t3":
        world.apply(prepare(id))
    world.apply(finish("t3"))

    assert world.ask(commands.prepared()) == PreparedList(("t1", "t2"), False)
    assert world.ask(commands.prepared(after="t1")) == PreparedList(("t2",), False)


@pytest.mark.parametrize(
    ("operation", "error"),
    [
        (prepare(""), BadRequest),
        (prepare("t" * 201), BadRequest),
        (prepare("t1", (b"", b"1", 0)), BadRequest),
        (prepare("t1", (b"a", "text", 0)), BadRequest),  # type: ignore[arg-type]
        (prepare("t1", (b"a", b"1", 0), (b"a", b"2", 0)), BadRequest),
        (prepare("t1", (b"a", b"1", 77)), LeaseNotFound),
        (prepare("t1", reads=[b"a"]), BadRequest),
        (prepare("t1", reads=[(b"a", -1)]), BadRequest),
        (prepare("t1", ranges=[(b"a", b"b", 1)]), BadRequest),
        (prepare("t1", reads=[(b"x%d" % number, 0) for number in range(PREPARED_ITEMS_MAX + 1)]), TooLarge),
        ((codes.PREPARE, "t1", 1, [], []), BadRequest),
        ((codes.FINISH, "t1", 1, 1), BadRequest),
        ((codes.FINISH, "t1", "1", True), BadRequest),
    ],
)
def test_a_malformed_branch_is_refused_and_changes_nothing(world: World, operation: Operation, error: type[QuorateError]) -> None:
    before = digest(world.machine)

    assert world.do(operation) is error
    assert digest(world.machine) == before


class WithoutMemory(Rules):
    def remembers_rollbacks(self) -> bool:
        return False


def test_without_rollback_records_a_late_prepare_leaks_a_lock() -> None:
    found = {}
    for rules in Rules(), WithoutMemory():
        world = World(KeyValueMachine(rules))
        world.apply(finish(commit=False))
        world.apply(prepare("t1", (b"a", b"1", 0)))
        found[type(rules)] = world.do(commands.put(b"a", b"2"))

    assert {Rules: PutResult(1), WithoutMemory: KeyLocked} == found


def test_a_batch_of_branch_commands_has_the_results_and_effects_of_the_separate_commands() -> None:
    batch = [
        prepare("t1", (b"a", b"1", 0)),
        prepare("t2", (b"a", b"2", 0)),
        prepare("t3", reads=[(b"b", 7)]),
        finish("t1"),
        finish("t4", commit=False),
        prepare("t4"),
        prepare(""),
        prepare("t2", (b"a", b"2", 0)),
    ]
    world, machine, notified = World(), KeyValueMachine(), []
    machine.on_prepared = lambda: notified.append(True)

    sessions = Sessions(machine)
    sessions.apply(entry(1, open_session(bytes(16), 1_000)))

    results = run_at_once(sessions.apply_batch(entry(2, b""), 1, 1, 0, list(map(encode, batch)), machine.apply_at_once))

    assert [b"\0" + world.apply(operation) for operation in batch] == results
    assert image(world.machine) == image(machine)
    assert notified


@pytest.mark.parametrize("other", [encode(commands.put(b"k", b"")), encode(finish())[:-1], encode(finish()[:-1])])
def test_a_batch_with_any_other_command_is_left_to_be_applied_command_by_command(other: bytes) -> None:
    machine = KeyValueMachine()

    assert None is machine.apply_at_once([other, encode(prepare("t1", (b"a", b"1", 0)))])
    assert {} == machine.store.locks.branches
