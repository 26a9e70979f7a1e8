"""The contract of every Storage, real or simulated. Subclass StorageContract and provide a `world` fixture."""

from typing import Protocol

from quorate.protocols.core import NOTHING, Configuration, Effects, Entry, Kind, Member, Message, Recovered, Snapshot, Storage, message
from quorate.protocols.shared.log import pack


@message(65100)
class Promised(Message):
    """Stands for an engine's promise in the contract."""

    term: int
    vote: str | None


CONFIGURATION = Configuration((Member("n1", 1, "disk-1", True, False, "a:1", "b:1"), Member("n2", 2)), 3)


class StorageWorld(Protocol):
    """One disk and what is stored on it."""

    def storage(self, group: str) -> Storage:
        """Returns the group's storage, which is the same object until the next crash."""

    def settle(self) -> None:
        """Makes all writes durable and runs their callbacks."""

    def crash(self) -> None:
        """Discards everything that is not durable and restarts. Earlier storage objects become unusable."""


def entry(index: int, term: int = 1, data: bytes = b"data") -> Entry:
    return Entry(index, term, index + 100, int(Kind.COMMAND), data)


def batch(
    serial: int,
    *entries: Entry,
    promise: Message | None = None,
    truncate: int | None = None,
    snapshot: Snapshot | None = None,
) -> Effects:
    made = Effects(serial, promise=promise, truncate=truncate, snapshot=snapshot)
    made.entries.extend(entries)
    made.packed = pack(made.entries)
    return made


def snapshot(index: int, term: int = 1) -> Snapshot:
    return Snapshot(f"{index}-{term}", index, term, CONFIGURATION, 10, 77)


def indexes(recovered: Recovered) -> list[tuple[int, int]]:
    return [(each.index, each.term) for each in recovered.entries]


def ignore_result(serial: int) -> None:
    """A callback that ignores its result."""


class StorageContract:
    """The tests that every Storage must pass. `reload` returns what a group recovers after a restart."""

    def reload(self, world: StorageWorld, group: str = "g") -> Recovered:
        world.settle()
        world.crash()
        return world.storage(group).load()

    def test_an_empty_snapshot_mark_clears_the_previous_mark(self, world: StorageWorld) -> None:
        storage = world.storage("a")
        storage.write(batch(1, entry(1), entry(2)), ignore_result)
        storage.write(batch(2, snapshot=snapshot(2)), ignore_result)
        storage.write(batch(3, entry(3)), ignore_result)
        storage.write(batch(4, truncate=0, snapshot=NOTHING, promise=Promised(7, "n2")), ignore_result)
        storage.write(batch(5, entry(1, 7)), ignore_result)
        world.settle()
        world.crash()
        recovered = world.storage("a").load()

        assert (None, Promised(7, "n2"), [(1, 7)]) == (recovered.snapshot, recovered.promise, indexes(recovered))

    def test_an_empty_disk_recovers_an_empty_state(self, world: StorageWorld) -> None:
        assert Recovered() == world.storage("g").load()

    def test_writes_reported_as_durable_are_recovered(self, world: StorageWorld) -> None:
        acknowledged: list[int] = []
        entries = [entry(1), Entry(2, 9, (1 << 64) - 1, int(Kind.NOOP), b"")]
        world.storage("g").write(batch(1, *entries, promise=Promised(9, "n1")), acknowledged.append)
        world.settle()
        world.crash()
        back = world.storage("g").load()

        assert [1] == acknowledged
        assert Promised(9, "n1") == back.promise
        assert entries == back.entries
        assert back.snapshot is None

    def test_write_never_calls_its_callback_synchronously(self, world: StorageWorld) -> None:
        acknowledged: list[int] = []
        storage = world.storage("g")
        storage.write(batch(1), acknowledged.append)
        storage.write(batch(2, entry(1)), acknowledged.append)
        storage.write(batch(3), acknowledged.append)

        assert [] == acknowledged

    def test_serials_are_reported_in_order_up_to_the_last(self, world: StorageWorld) -> None:
        """Serials are cumulative, so a storage may skip some. It never goes back and never reports an unwritten serial."""
        acknowledged: list[int] = []
        storage = world.storage("g")
        for serial in range(1, 8):
            storage.write(batch(serial, entry(serial)) if serial % 3 else batch(serial), acknowledged.append)
        world.settle()

        assert sorted(set(acknowledged)) == acknowledged
        assert 7 == acknowledged[-1]

    def test_a_batch_with_nothing_to_write_waits_for_those_before_it(self, world: StorageWorld) -> None:
        order: list[str] = []
        storage = world.storage("g")
        storage.write(batch(1, entry(1)), lambda serial: order.append(f"write {serial}"))
        storage.write(batch(2), lambda serial: order.append(f"barrier {serial}"))
        world.settle()

        assert "barrier 2" == order[-1]

    def test_an_empty_batch_is_reported_durable_on_an_idle_disk(self, world: StorageWorld) -> None:
        acknowledged: list[int] = []
        storage = world.storage("g")
        storage.write(batch(1, entry(1)), ignore_result)
        world.settle()
        storage.write(batch(2), acknowledged.append)
        world.settle()

        assert [2] == acknowledged

    def test_an_unsynced_batch_may_be_lost_but_never_partially(self, world: StorageWorld) -> None:
        world.storage("g").write(batch(1, entry(1)), ignore_result)
        world.settle()
        world.storage("g").write(batch(2, entry(2), entry(3), promise=Promised(5, None)), ignore_result)
        world.crash()
        back = world.storage("g").load()

        assert (indexes(back), back.promise) in [([(1, 1)], None), ([(1, 1), (2, 1), (3, 1)], Promised(5, None))]

    def test_the_newest_promise_is_recovered(self, world: StorageWorld) -> None:
        storage = world.storage("g")
        storage.write(batch(1, promise=Promised(1, "n1")), ignore_result)
        storage.write(batch(2, promise=Promised(2, None)), ignore_result)
        storage.write(batch(3, entry(1)), ignore_result)

        assert Promised(2, None) == self.reload(world).promise

    def test_truncation_drops_later_entries_and_precedes_the_entries_of_its_batch(self, world: StorageWorld) -> None:
        storage = world.storage("g")
        storage.write(batch(1, *[entry(index) for index in range(1, 6)]), ignore_result)
        storage.write(batch(2, entry(3, term=2), truncate=2), ignore_result)

        assert [(1, 1), (2, 1), (3, 2)] == indexes(self.reload(world))

    def test_truncation_alone_is_durable(self, world: StorageWorld) -> None:
        storage = world.storage("g")
        storage.write(batch(1, entry(1), entry(2)), ignore_result)
        storage.write(batch(2, truncate=0), ignore_result)

        assert [] == indexes(self.reload(world))

    def test_writing_an_entry_never_truncates_by_itself(self, world: StorageWorld) -> None:
        """A later entry of an index replaces the earlier one, and leaves those above alone."""
        storage = world.storage("g")
        storage.write(batch(1, entry(1), entry(2), entry(3)), ignore_result)
        storage.write(batch(2, entry(2, term=7)), ignore_result)

        assert [(1, 1), (2, 7), (3, 1)] == indexes(self.reload(world))

    def test_entries_need_not_be_written_in_the_order_of_their_indexes(self, world: StorageWorld) -> None:
        storage = world.storage("g")
        storage.write(batch(1, entry(5)), ignore_result)
        storage.write(batch(2, entry(2)), ignore_result)

        assert [(2, 1), (5, 1)] == indexes(self.reload(world))

    def test_a_snapshot_mark_drops_the_entries_it_covers(self, world: StorageWorld) -> None:
        storage = world.storage("g")
        storage.write(batch(1, *[entry(index) for index in range(1, 6)]), ignore_result)
        storage.write(batch(2, entry(6), snapshot=snapshot(4)), ignore_result)
        back = self.reload(world)

        assert snapshot(4) == back.snapshot
        assert [(5, 1), (6, 1)] == indexes(back)

    def test_a_snapshot_beyond_the_log_leaves_it_empty(self, world: StorageWorld) -> None:
        storage = world.storage("g")
        storage.write(batch(1, entry(1), entry(2)), ignore_result)
        storage.write(batch(2, snapshot=snapshot(100, 3), truncate=100), ignore_result)
        back = self.reload(world)

        assert (snapshot(100, 3), []) == (back.snapshot, back.entries)

    def test_groups_do_not_see_each_other(self, world: StorageWorld) -> None:
        acknowledged: dict[str, list[int]] = {"a": [], "b": []}
        world.storage("a").write(batch(1, entry(1, 5), promise=Promised(5, "a")), acknowledged["a"].append)
        world.storage("b").write(batch(1, entry(1, 6)), acknowledged["b"].append)
        world.storage("b").write(batch(2, truncate=0), acknowledged["b"].append)
        world.settle()
        world.crash()
        a, b = world.storage("a").load(), world.storage("b").load()

        assert ([1], 2) == (acknowledged["a"], acknowledged["b"][-1])
        assert ([(1, 5)], Promised(5, "a")) == (indexes(a), a.promise)
        assert ([], None) == (indexes(b), b.promise)

    def test_the_log_survives_repeated_restarts(self, world: StorageWorld) -> None:
        for life in range(1, 6):
            assert [(index, 1) for index in range(1, life)] == indexes(world.storage("g").load())
            world.storage("g").write(batch(1, entry(life)), ignore_result)
            world.settle()
            world.crash()

        assert 5 == len(world.storage("g").load().entries)
