"""The synchronous client of an embedded node: keys, transactions, leases, watches and its life cycle."""

from pathlib import Path

import pytest

from quorate.cluster.storage.errors import DirectoryInUse
from quorate.primitives.backends.interface import SUBSCRIBE, UNSUBSCRIBE
from quorate.sync import BadRequest, Client, Latch, LeaseExists, Lock, Queue, QuorateError, TooLarge, embedded, txn
from tests.support.sync.threads import LONG_S, background_tasks, client, contenders, in_threads, name, started
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["client", "name"]


def test_keys_are_written_read_swapped_and_deleted(client: Client, name: str) -> None:
    first = client.put(name, "1")

    assert "1" == client.put(name, "2", previous=True).previous.text
    assert "1" == client.get(name, revision=first.revision).text
    assert not client.compare_and_swap(name, expected="1", value="3").succeeded
    assert client.compare_and_swap(name, expected="2", value="3").succeeded
    assert [b"3"] == [item.value for item in client.range(prefix=name).items]
    assert (1, None) == (client.delete(name).deleted, client.get(name))
    with pytest.raises(TooLarge):
        client.put(name, b"x" * 2**24)


def test_a_transaction_takes_one_of_its_branches(client: Client, name: str) -> None:
    def create() -> bool:
        return client.txn().when(txn.absent(name)).then(txn.put(name, "new")).otherwise(txn.put(name, "old")).commit().succeeded

    assert (True, "new", False, "old") == (create(), client.get(name).text, create(), client.get(name).text)


@pytest.mark.parametrize("key_count", [0, 256, pytest.param(12_345, marks=pytest.mark.full)])
def test_a_scan_returns_every_key_of_one_revision_in_order(client: Client, name: str, key_count: int) -> None:
    keys = [f"{name}/{number:05}".encode() for number in range(key_count)]
    for index in range(0, key_count, 100):
        client.transaction([], [txn.put(key, "x") for key in keys[index : index + 100]])
    found = []
    for item in client.scan(prefix=name):
        if not found:
            client.delete(keys[-1])
        found.append(item.key)

    assert keys == found


def test_a_lease_removes_its_keys_at_the_end_of_its_block(client: Client, name: str) -> None:
    with client.lease(ttl=LONG_S, id=2**60) as lease:
        client.put(name, "x", lease=lease)
        client.compare_and_swap(f"{name}/2", expected=None, value="x", lease=lease)
        assert 2 == len(client.lease_info(lease.id, keys=True).keys)
        assert (False, True, True) == (lease.lost.is_set(), lease.left_ms > 0, lease.keep_alive() > 0)
        with pytest.raises(LeaseExists):
            client.lease(ttl=1, id=lease.id)

    assert (True, ()) == (lease.lost.wait(0), client.range(prefix=name).items)


def test_a_watch_yields_changes_until_another_thread_closes_it(client: Client, name: str) -> None:
    seen = []
    with client.watch(prefix=name) as watch:
        assert watch.get(timeout=0.001) is None
        reading = started(lambda: [seen.append(event.revision) for event in watch])
        revisions = [client.put(name, "x").revision for _ in range(3)]
        wait_until(lambda: revisions == seen)
        watch.close()
        reading.result(PATIENCE_S)

    assert watch.get() is None


def test_polling_a_watch_without_waiting_starts_it(client: Client, name: str) -> None:
    revision = client.put(name, "x").revision
    watch = client.watch(name, from_revision=revision)

    assert revision == wait_until(lambda: watch.get(timeout=0), patience_s=5).revision
    watch.close()


def test_threads_that_share_a_watch_get_each_change_once(client: Client, name: str) -> None:
    with client.watch(name) as watch:
        readers = [started(watch.get) for _ in range(8)]
        revisions = in_threads(8, lambda: client.put(name, "x").revision)

        assert sorted(revisions) == sorted(reader.result(PATIENCE_S).revision for reader in readers)


def test_an_abandoned_iteration_leaves_no_task(client: Client) -> None:
    before = background_tasks()
    for leadership in client.leadership():
        assert leadership.term
        break

    wait_until(lambda: background_tasks() <= before)


def test_a_group_has_one_client_which_shares_the_connections(client: Client) -> None:
    other = client.group("other")

    assert (other, client, "other") == (client.group("other"), other.group("default"), other.group_name)


def test_an_embedded_node_keeps_its_data_and_its_primitives_across_a_close(tmp_path: Path) -> None:
    client = embedded(tmp_path, timeout=PATIENCE_S)
    lock = Lock("lock", on=client, ttl=LONG_S, timeout=0)
    client.put("key", "value")
    grant = lock.acquire()
    with pytest.raises(DirectoryInUse):
        embedded(tmp_path)
    client.close()
    client.close()

    assert grant.lost.wait(PATIENCE_S)
    with pytest.raises(BadRequest, match=r"reopen it with `client.start\(\)` or `with client`"):
        client.get("key")
    with client, lock:
        assert "value" == client.get("key").text


def test_closing_a_client_ends_the_waits_of_other_threads(tmp_path: Path) -> None:
    with embedded(tmp_path, timeout=PATIENCE_S) as client:
        lock, watch = Lock("lock", on=client, ttl=LONG_S), client.watch("key")
        lock.acquire()
        waits = {"lock": lock.acquire, "queue": Queue("mail", on=client).get, "latch": Latch("go", count=1, on=client).wait}
        outcomes = {kind: started(wait) for kind, wait in {**waits, "watch": watch.get}.items()}
        wait_until(lambda: len(contenders(client, "lock")) == 2 and watch.revision >= 0)

    errors = {kind: outcome.exception(PATIENCE_S) for kind, outcome in outcomes.items()}
    assert all(isinstance(error, QuorateError) for error in errors.values()), errors


def test_a_subscription_has_its_reply_and_ends_with_an_error_when_its_client_closes(tmp_path: Path) -> None:
    with embedded(tmp_path, timeout=PATIENCE_S) as client:
        lease = client.lease(ttl=LONG_S)
        with client.subscribe(SUBSCRIBE, "default", lease.id, end=UNSUBSCRIBE) as subscription:
            assert subscription.reply is not None
            reading = started(lambda: list(subscription))
            client.close()
            assert isinstance(reading.exception(PATIENCE_S), QuorateError)
