"""Where the default storage quota comes from, and what the state machines report to it."""

from pathlib import Path

import pytest
from msgpack import packb, unpackb

from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api import commands
from quorate.cluster.node.capacity.memory_limits import MemoryLimit, memory_limits
from quorate.cluster.node.capacity.quota import MIB, QuotaLimit, fair_share, own_limit, with_bounded_log
from quorate.protocols.core import Entry
from quorate.transactions.model.commands import Command
from quorate.transactions.model.encoding import ResultTag, stamped
from quorate.transactions.model.records import BranchState, Mode
from quorate.transactions.node.coordinator.machine import CoordinatorMachine

V2 = "30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n"
V1 = "40 36 0:36 {} /sys/fs/cgroup/memory ro - cgroup cgroup rw,memory\n41 36 0:37 {} /sys/fs/cgroup/cpu ro - cgroup cgroup rw,cpu\n"
RAM = MemoryLimit(24_704 * MIB, "RAM", is_shared=True)


def config(*hosts: str, **settings) -> NodeConfig:
    members = {f"n{n}": {"number": n, "peer": f"{host}:710{n}", "client": f"{host}:700{n}"} for n, host in enumerate(hosts, 1)}
    ports = {port: {"listen": members["n1"][port]} for port in ("peer", "client")}
    return NodeConfig(cluster="c", node="n1", data="/data", members=members, insecure=True, **ports, **settings)


@pytest.mark.parametrize(
    ("cgroup", "mounts", "files", "expected"),
    [
        pytest.param("0::/\n", V2, {"memory.max": "500\n"}, 500, id="container"),
        pytest.param("0::/a.slice/b\n", V2, {"a.slice/b/memory.max": "max\n", "a.slice/memory.max": "700\n"}, 700, id="parent slice"),
        pytest.param("0::/b\n", V2, {"b/memory.max": "900\n", "b/memory.high": "800\n"}, 800, id="MemoryHigh"),
        pytest.param("0::/b\n", V2, {"b/memory.max": "max\n", "c/memory.max": "1\n"}, None, id="unlimited"),
        pytest.param("4:memory:/pod/1\n1:cpu:/\n", V1.format("/pod/1", "/"), {"memory/memory.limit_in_bytes": "600\n"}, 600, id="v1 pod"),
        pytest.param("4:memory:/a:b\n0::/\n", V1.format("/", "/"), {"memory/a:b/memory.limit_in_bytes": "400\n"}, 400, id="v1 host"),
        pytest.param("", "", {}, None, id="no cgroups"),
    ],
)
def test_the_tightest_cgroup_limit_is_found(tmp_path: Path, cgroup: str, mounts: str, files: dict[str, str], expected: int | None) -> None:
    tree = {"proc/self/cgroup": cgroup, "proc/self/mountinfo": mounts} | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in tree.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)

    assert expected == min((limit.size_bytes for limit in memory_limits(tmp_path) if limit.source == "cgroup limit"), default=None)


def test_the_default_is_a_quarter_of_the_tightest_limit_less_the_process() -> None:
    apart = config("10.0.0.1", "10.0.0.2", "10.0.0.3")

    assert QuotaLimit(6_144 * MIB, "RAM of 24704 MiB") == own_limit(apart, [RAM])
    assert QuotaLimit(480 * MIB, "cgroup limit of 2048 MiB") == own_limit(apart, [RAM, MemoryLimit(2_048 * MIB, "cgroup limit")])
    assert 16 * MIB == own_limit(apart, [MemoryLimit(100 * MIB, "cgroup limit")]).size_bytes


def test_nodes_on_one_machine_share_its_ram() -> None:
    assert QuotaLimit(3_056 * MIB, "RAM of 24704 MiB for 2 nodes") == own_limit(config("127.0.0.1", "127.0.0.2"), [RAM])


@pytest.mark.parametrize("mib", [0, 100_000])
def test_a_configured_quota_replaces_the_default(mib: int) -> None:
    assert mib * MIB == own_limit(config("10.0.0.1", store={"quota_mib": mib}), [RAM]).size_bytes


def test_only_a_small_quota_lowers_the_settings_of_the_log() -> None:
    settings = config("10.0.0.1", groups=["a", "b", "c"])
    logs = [with_bounded_log(settings, QuotaLimit(mib * MIB, "")).log for mib in (0, 512, 64)]

    assert [(64, 8), (64, 8), (8, 4)] == [(log.segment_mib, log.keep_mib) for log in logs]


def test_a_busy_group_gives_up_its_history_before_quiet_ones() -> None:
    assert [70, 33, 500] == [fair_share([500, 10, 20], 100), fair_share([500, 40, 40], 100), fair_share([500, 10], 1_000)]


def copy_of(machine):
    copy = type(machine)()
    for _ in copy.restore(machine.freeze()()):
        pass
    return copy


def test_keys_and_leases_count_equally_after_a_snapshot_and_not_after_they_are_gone() -> None:
    machine, sizes = KeyValueMachine(), []
    for index, command in enumerate([commands.lease_grant(1_000), commands.put("k", bytes(5_000), lease=1), commands.lease_revoke(1)], 1):
        machine.apply(Entry(index, 1, 0, 0, commands.encode(command)))
        assert machine.memory_use() == copy_of(machine).memory_use()
        sizes.append(machine.memory_use().data_bytes)

    assert 0 == sizes[2] < sizes[0] < sizes[1] - 5_000


def test_unfinished_transactions_count_with_their_arguments_until_they_end() -> None:
    machine, gid, sizes = CoordinatorMachine(), "1" * 32, []
    first, second = ([name, Mode.ACTION, "", "action", bytes(5_000), b"", "worker", ""] for name in "ab")
    for command in (
        [Command.BEGIN, gid, "worker", 1_000, 2, [first]],
        [Command.REGISTER, gid, [second]],
        [Command.DECIDE, gid, True, ["a", "b"], [], ""],
        [Command.FINISH, [[gid, name, BranchState.COMMITTED, ""] for name in "ab"]],
    ):
        assert ResultTag.OK == unpackb(machine.apply(Entry(1, 1, 0, 0, stamped(1, packb(command)))))[0]
        assert machine.memory_use() == copy_of(machine).memory_use()
        sizes.append(machine.memory_use().data_bytes // 5_000)

    assert [1, 2, 2, 0] == sizes
