"""`quorate import` copies a real etcd completely or, unless it says otherwise, not at all."""

import json
import sys
from collections.abc import Callable

import pytest

from quorate.cli.exits import Exit
from quorate.cluster.client import Client
from quorate.cluster.etcd.importing.planning import substitute_id
from quorate.cluster.etcd.importing.source import PAGE_KEYS_FIRST, Source
from quorate.cluster.etcd.importing.writing import BATCH_KEYS_MAX
from quorate.cluster.kv_api import commands, decoding
from quorate.cluster.kv_api.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from quorate.cluster.kv_api.results import KeyValue
from quorate.errors import Unavailable
from tests.support.cli.command import Command, Ran, Served, quorate, served, typed
from tests.support.etcd.sources import Filler, etcd, shared_etcd
from tests.support.ports import reserved_port

__all__ = ["etcd", "quorate", "served", "shared_etcd", "typed"]

MANY = {b"key/%04d" % number: b"%d" % number for number in range(2 * BATCH_KEYS_MAX + 10)}
"""Keys that need several pages and several transactions."""


@pytest.fixture
def run_import(etcd: Filler, typed: Command) -> Command:
    return lambda *words: typed("import", "--from-etcd", etcd.address, *words)


def report(ran: Ran) -> dict[str, object]:
    assert Exit.OK == ran.code, ran
    return json.loads(ran.out)


def counts(ran: Ran) -> dict[str, object]:
    fates = ("created", "overwritten", "deleted", "unchanged", "different", "only_in_target", "expired", "oversized")
    return {name: count for name, count in report(ran).items() if name in fates and count}


def items(served: Served) -> dict[bytes, KeyValue]:
    found, start = {}, b""
    while True:
        page = decoding.decode_range(served.do(lambda: served.cluster.store.query(commands.encode(commands.range(start)))))  # noqa: B023
        found |= {item.key: item for item in page.items}
        if not page.more:
            return found
        start = page.items[-1].key + b"\0"


def contents(served: Served) -> dict[bytes, bytes]:
    return {key: item.value for key, item in items(served).items()}


def before_call(monkeypatch: pytest.MonkeyPatch, owner: type, method: str, act: Callable[[int], object]) -> None:
    """Runs `act` with the number of the call, counted from 1, before each call of a coroutine method."""
    original, calls = getattr(owner, method), []

    async def call(*arguments: object, **options: object) -> object:
        calls.append(None)
        if (acting := act(len(calls))) is not None and hasattr(acting, "__await__"):
            await acting
        return await original(*arguments, **options)

    monkeypatch.setattr(owner, method, call)


def test_every_key_is_copied_and_a_second_import_writes_nothing(etcd: Filler, served: Served, run_import: Command) -> None:
    keys = MANY | {b"\0": b"first", b"\xff\xff": b"\xff\0", b"empty": b"", b"k" * KEY_BYTES_MAX: bytes(VALUE_BYTES_MAX)}
    revision = etcd.put(keys)

    first = run_import()
    written = items(served)
    second = run_import("--json")

    assert (Exit.OK, f"Read 526 keys and 0 leases from etcd at revision {revision}.\nGroup default: 526 created.\n", "") == first
    assert keys == contents(served)
    assert {"unchanged": len(keys)} == counts(second)
    assert written == items(served)


def test_a_dry_run_writes_nothing(etcd: Filler, served: Served, run_import: Command) -> None:
    etcd.put({b"a": b"1"}, lease=etcd.grant(600))

    assert {"created": 1} == counts(run_import("--dry-run", "--json"))
    assert [] == served.cluster.writes


@pytest.mark.parametrize(
    ("policy", "expected_counts", "expected"),
    [
        ("keep", {"different": 1, "only_in_target": 2}, {b"p/differs": b"ours", b"p/extra": b"ours", b"p/z": b"ours"}),
        ("overwrite", {"overwritten": 1, "only_in_target": 2}, {b"p/differs": b"theirs", b"p/extra": b"ours", b"p/z": b"ours"}),
        ("mirror", {"overwritten": 1, "deleted": 2}, {b"p/differs": b"theirs"}),
    ],
)
def test_a_different_value_stops_the_import_unless_a_policy_decides_and_only_the_prefix_is_touched(
    etcd: Filler, served: Served, typed: Command, run_import: Command, policy: str, expected_counts: dict, expected: dict
) -> None:
    etcd.put({b"o": b"theirs", b"p/differs": b"theirs", b"p/new": b"theirs", b"p/same": b"ours", b"p0": b"theirs"})
    for key in ("p/differs", "p/extra", "p/same", "p/z", "q"):
        typed("put", key, "ours")
    before = items(served)

    refused = run_import("--prefix", "p/")
    assert (Exit.REFUSED, before) == (refused.code, items(served))
    assert "1 key:\n  p/differs\n  next: choose --existing" in refused.err

    assert {"created": 1, "unchanged": 1, **expected_counts} == counts(run_import("--prefix", "p/", "--existing", policy, "--json"))
    assert {b"p/new": b"theirs", b"p/same": b"ours", b"q": b"ours", **expected} == contents(served)


@pytest.mark.full
def test_mirroring_spares_the_keys_of_quorates_own_primitives(served: Served, typed: Command, run_import: Command) -> None:
    typed("put", "_quorate/lock/a", "held")
    typed("put", "other", "1")

    assert {"deleted": 1} == counts(run_import("--existing", "mirror", "--json"))
    assert [b"_quorate/lock/a"] == list(items(served))


@pytest.mark.full
def test_keys_beyond_a_limit_stop_the_import_unless_they_are_skipped(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.cluster.etcd.importing.planning.LEASE_KEYS_MAX", 1)
    monkeypatch.setattr("quorate.cluster.etcd.importing.planning.LEASES_MAX", 1)
    etcd.put({b"a": b"1", b"k" * (KEY_BYTES_MAX + 2): b"1", b"large": bytes(VALUE_BYTES_MAX + 1)})
    etcd.put({b"leased/1": b"1", b"leased/2": b"1"}, lease=etcd.grant(600))
    etcd.put({b"leased/3": b"1"}, lease=etcd.grant(600))

    refused = run_import()
    assert (Exit.REFUSED, []) == (refused.code, served.cluster.writes)
    for words in ("4 keys", "the key has 4,098 bytes", "large (the value has 1,572,865", "leased/2 (its lease", "leased/3 (there are"):
        assert words in refused.err

    skipped = run_import("--skip-oversized", "--json")
    assert {"created": 2, "oversized": 4} == counts(skipped)
    assert "warning: Quorate's limits exclude 4 keys" in skipped.err
    assert [b"a", b"leased/1"] == list(items(served))


@pytest.mark.full
def test_large_values_after_small_ones_are_read_in_smaller_pages(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorate.cluster.etcd.client.RESPONSE_BYTES_MAX", 50_000)
    monkeypatch.setattr("quorate.cluster.etcd.importing.source.PAGE_BYTES", 20_000)
    keys = MANY | {b"large/%02d" % number: bytes(10_000) for number in range(20)}
    etcd.put(keys)

    assert {"created": len(keys)} == counts(run_import("--json"))
    assert keys == contents(served)


@pytest.mark.full
def test_writes_to_etcd_during_the_import_are_left_out_and_reported(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    revision = etcd.put(MANY)
    before_call(monkeypatch, Source, "_call", lambda number: number == 3 and etcd.put({b"key/0500": b"later", b"later": b"1"}))

    ran = run_import("--json", "--accept-changes")

    assert MANY == contents(served)
    assert (revision, revision + 1) == (report(ran)["source_revision"], report(ran)["latest_source_revision"])
    assert f"changes after revision {revision} were not imported" in ran.err


@pytest.mark.full(keep=1)
@pytest.mark.parametrize(
    ("change", "option", "code"),
    [
        pytest.param(lambda etcd, _: etcd.put({b"key/a": b"2"}), "--json", Exit.UNCERTAIN, id="update"),
        pytest.param(lambda etcd, _: etcd.delete(b"key/a"), "--json", Exit.UNCERTAIN, id="delete"),
        pytest.param(lambda etcd, _: etcd.put({b"other": b"2"}), "--json", Exit.OK, id="outside the prefix"),
        pytest.param(lambda etcd, lease: etcd.revoke(lease), "--json", Exit.OK, id="end of a lease"),
        pytest.param(lambda etcd, _: etcd.put({b"key/a": b"2"}), "--dry-run", Exit.OK, id="rehearsal"),
    ],
)
def test_an_import_that_missed_a_write_fails(
    etcd: Filler, run_import: Command, monkeypatch: pytest.MonkeyPatch, change: Callable[[Filler, int], object], option: str, code: Exit
) -> None:
    etcd.put({b"key/a": b"1"})
    etcd.put({b"key/leased": b"1"}, lease=(lease := etcd.grant(600)))
    before_call(monkeypatch, Source, "revision", lambda number: number == 2 and change(etcd, lease))

    ran = run_import("--prefix", "key/", option)

    assert (code, code != Exit.OK) == (ran.code, "run the command again with --existing mirror" in ran.err)
    assert Exit.OK == run_import("--prefix", "key/", "--existing", "mirror").code


def test_a_compaction_restarts_the_import_at_a_newer_revision(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    later = {b"key/0000": b"later", b"key/0500": b"later"}
    etcd.put(MANY)
    before_call(monkeypatch, Source, "_call", lambda number: number == 3 and etcd.compact(etcd.put(later)))

    assert {"created": len(MANY)} == counts(run_import("--json"))
    assert MANY | later == contents(served)


@pytest.mark.full
def test_endless_compactions_end_the_import_with_nothing_written(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    etcd.put(MANY)
    before_call(monkeypatch, Source, "_call", lambda number: number % 3 == 0 and etcd.compact(etcd.put({b"a": b"1"})))

    ran = run_import()

    assert (Exit.REFUSED, []) == (ran.code, served.cluster.writes)
    assert "etcd compacts faster than it can be read" in ran.err


def test_an_import_that_stops_halfway_says_so_and_is_resumed(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(number: int) -> None:
        if number == 2:
            raise Unavailable("there is no leader")

    lease = etcd.grant(600)
    etcd.put(MANY, lease=lease)
    before_call(monkeypatch, Client, "transaction", fail_once)

    stopped = run_import()
    assert Exit.UNCERTAIN == stopped.code
    assert "the import stopped after 256 of 522 keys: there is no leader\n  next: run the command again" in stopped.err

    assert {"created": len(MANY) - BATCH_KEYS_MAX, "unchanged": BATCH_KEYS_MAX} == counts(run_import("--json"))
    assert (MANY, 1) == (contents(served), len({item.lease for item in items(served).values()}))


def test_a_key_that_another_client_writes_during_the_import_is_not_overwritten(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def write() -> None:
        async with Client(served.cluster.endpoints) as other:
            await other.put("a", "ours")

    etcd.put({b"a": b"theirs"})
    before_call(monkeypatch, Client, "transaction", lambda _: write())

    assert Exit.REFUSED == run_import().code
    assert {b"a": b"ours"} == contents(served)


def test_a_lease_keeps_its_id_and_ttl_unless_the_id_is_taken_or_negative(
    etcd: Filler, served: Served, typed: Command, run_import: Command
) -> None:
    taken = json.loads(typed("lease", "grant", "900", "--json").out)["id"]
    leases = {b"large": 1 << 60, b"small": 77_777, b"taken": taken, b"negative": -5}
    for key, id in leases.items():
        etcd.put({key: b"1"}, lease=etcd.grant(600, id))
    etcd.grant(600, 88_888)
    expected = leases | {b"taken": substitute_id(taken), b"negative": substitute_id(-5)}

    ran = run_import("--json")

    assert expected == {key: item.lease for key, item in items(served).items()}
    assert [{"source_id": id, "id": substitute_id(id)} for id in (-5, taken)] == sorted(
        report(ran)["renumbered_leases"], key=lambda each: each["source_id"]
    )
    assert "2 leases got a new ID" in ran.err
    ttls = {lease.id: lease.ttl_ms for lease in served.cluster.store.leases}
    assert 900_000 == ttls.pop(taken)
    assert set(expected.values()) == {id for id, ttl_ms in ttls.items() if 300_000 < ttl_ms <= 600_000} == set(ttls)

    for key, id in leases.items():
        etcd.put({key + b"2": b"1"}, lease=id)
    assert {"created": 4, "unchanged": 4} == counts(run_import("--json"))
    assert expected == {key[:-1]: item.lease for key, item in items(served).items() if key.endswith(b"2")}


@pytest.mark.full
def test_a_repeated_import_renews_the_leases_of_the_first(etcd: Filler, served: Served, run_import: Command) -> None:
    etcd.put({b"a": b"1"}, lease=etcd.grant(600, 1 << 61))
    run_import()
    renewals = served.cluster["n1"].asked("keep_alive")

    assert {"unchanged": 1} == counts(run_import("--json"))
    assert [*renewals, ("default", 1 << 61, 0, 0, False)] == served.cluster["n1"].asked("keep_alive")


@pytest.mark.full
def test_the_keys_of_a_lease_that_ends_in_etcd_or_in_the_cluster_are_omitted(
    etcd: Filler, served: Served, run_import: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def revoke() -> None:
        async with Client(served.cluster.endpoints) as other:
            await other.revoke_lease(ends_here)

    ends_there, ends_here, stays = (etcd.grant(600, (1 << 62) + number) for number in range(3))
    for key, lease in {b"there": ends_there, b"here": ends_here, b"stays": stays}.items():
        etcd.put({key: b"1"}, lease=lease)
    before_call(monkeypatch, Source, "_call", lambda number: number == 2 and etcd.revoke(ends_there))
    before_call(monkeypatch, Client, "transaction", lambda number: number == 1 and revoke())

    assert {"created": 1, "expired": 2} == counts(run_import("--json"))
    assert [b"stays"] == list(items(served))


def test_the_contenders_of_a_lock_keep_their_order(etcd: Filler, served: Served, run_import: Command) -> None:
    keys = []
    for number in (2, 3, 1):
        lease = etcd.grant(600, (1 << 59) + number)
        keys.append(b"lock/%x" % lease)
        etcd.put({keys[-1]: b""}, lease=lease)

    run_import()

    created = [items(served)[key].create_revision for key in keys]
    assert sorted(set(created)) == created


@pytest.mark.full
def test_another_member_is_tried_if_one_is_down_and_without_any_nothing_is_written(etcd: Filler, served: Served, typed: Command) -> None:
    down = f"127.0.0.1:{reserved_port()}"
    etcd.put({b"%d" % number: b"1" for number in range(PAGE_KEYS_FIRST + 1)})

    failed = typed("import", "--from-etcd", down)
    assert (Exit.UNAVAILABLE, []) == (failed.code, served.cluster.writes)
    assert f"cannot read from etcd at {down}: connection refused\n  next: check --from-etcd" in failed.err

    assert {"created": PAGE_KEYS_FIRST + 1} == counts(typed("import", "--from-etcd", f"{down},http://{etcd.address}/", "--json"))


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--from-etcd", "etcd1"], "missing a host or a port"),
        (["--from-etcd", ""], "--from-etcd is empty"),
        (["--prefix", ""], "--prefix is empty"),
        (["--existing", "merge"], "--existing must be one of"),
        (["--etcd-user", "root"], "must be specified together"),
        (["--etcd-user", "root:secret"], "takes only a name"),
        (["--etcd-user", "root", "--etcd-password-file", "no-such-file"], "no-such-file: No such file"),
        (["--etcd-key", "a.key"], "requires --etcd-certificate"),
        (["--etcd-certificate", "a.pem"], "requires --etcd-authority"),
        (["--etcd-authority", "no-such-file"], "cannot be used as a CA certificate"),
    ],
)
def test_a_mistake_in_the_options_is_a_usage_error(quorate: Command, words: list[str], message: str) -> None:
    ran = quorate("import", "--from-etcd", f"127.0.0.1:{reserved_port()}", *words)

    assert (Exit.USAGE, True, False) == (ran.code, message in ran.err, "secret" in ran.err), ran


def test_without_the_extra_the_command_says_how_to_install_it(quorate: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "h2", None)

    ran = quorate("import", "--from-etcd", f"127.0.0.1:{reserved_port()}")

    assert (Exit.USAGE, True) == (ran.code, "pip install '.[etcd]'` in a checkout" in ran.err)
