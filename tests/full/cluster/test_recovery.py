"""Losses that need an operator: a majority of the disks, and a disk together with its address."""

import asyncio
import json
from pathlib import Path

import pytest

from quorate import connect
from quorate.clock import BootClock
from quorate.cluster.local import LocalCluster
from quorate.cluster.local.ports import free_ports
from quorate.testkit.checkers.histories.recorder import Recorder
from tests.support.cluster.processes import running_cluster
from tests.support.terminal import Terminal
from tests.support.waiting import PATIENCE_S, until

KEYS = [f"k{number}" for number in range(8)]


async def use(cluster: LocalCluster, recorder: Recorder, keys: list[str], phase: str) -> None:
    """Read each key, then write it ten times."""

    async def work(key: str) -> None:
        process = recorder.client()
        process.invoke("read", key)
        found = await client.get(key)
        process.ok(found and found.text)
        for number in range(10):
            process.invoke("write", key, f"{phase} {number}")
            await client.put(key, f"{phase} {number}")
            process.ok()

    async with connect(cluster.endpoints, timeout=PATIENCE_S) as client:
        await asyncio.gather(*map(work, keys))


def revision_at(cluster: LocalCluster, node: str, group: str) -> int:
    return cluster.status(node, timeout_s=PATIENCE_S).groups[group].revision


def with_uncertain_tail(history: Path, phase: str) -> Path:
    """Returns the history with unknown outcomes for this phase's writes, each of which gets a process of its own."""
    events = [json.loads(line) for line in history.read_text().splitlines()]
    renumbered: dict[int, int] = {}
    for number, event in enumerate(events[1:], 1000):
        if event.get("f") == "write" and event["value"].startswith(phase):
            renumbered[event["process"]] = event["process"] = number
        elif event["process"] in renumbered:
            event.update(type="info", process=renumbered.pop(event["process"]))
    changed = history.with_stem("uncertain")
    changed.write_text("".join(f"{json.dumps(event)}\n" for event in events))
    return changed


@pytest.mark.failover
async def test_recovery_from_one_survivor_loses_only_the_writes_that_it_lacked(tmp_path: Path, engine: str) -> None:
    quorate, history, backup = Terminal(tmp_path / "cluster"), tmp_path / "history.jsonl", str(tmp_path / "backup")
    with (
        LocalCluster.create(quorate.directory, engine=engine) as cluster,
        Recorder(history, now_ns=BootClock().now_ns, model="register") as recorder,
    ):
        cluster.start()
        cluster.wait_ready()
        lost_id = cluster.status("n3", timeout_s=PATIENCE_S).cluster_id
        await use(cluster, recorder, KEYS, "kept")
        await until(lambda: 10 * len(KEYS) == revision_at(cluster, "n3", "default"), "n3 has these writes", blocking=True)
        cluster.stop("n3")
        await use(cluster, recorder, KEYS[:4], "lost")
        cluster.kill()

        assert lost_id == quorate.json("backup", backup, "--data", str(cluster.data_path("n3")))["cluster_id"]
        for name in cluster.names:
            cluster.wipe(name)
            quorate.json("restore", backup, "--config", str(cluster.directory.config_path(name)))
        cluster.start()
        cluster.wait_ready()
        await use(cluster, recorder, KEYS, "new")

        assert cluster.status("n3", timeout_s=PATIENCE_S).cluster_id not in ("", lost_id)
    assert 1 == quorate("verify", str(history)).code
    assert 0 == quorate("verify", str(with_uncertain_tail(history, "lost"))).code


@pytest.mark.every_engine
@pytest.mark.failover
async def test_merged_survivors_have_every_write_that_one_of_them_had(tmp_path: Path, engine: str) -> None:
    """Each of the two runs for a while without one group, so it is behind in that one and ahead in the other."""
    quorate, merged = Terminal(tmp_path / "cluster"), str(tmp_path / "merged")
    furthest = {"orders": "n2", "stock": "n3"}

    async def write(key: str) -> None:
        for group in furthest:
            async with connect(cluster.endpoints, group=group, timeout=PATIENCE_S) as client:
                await client.put(key, group)

    with running_cluster(quorate.directory, engine=engine, settings={"groups": list(furthest)}) as cluster:
        await write("early")
        for group, name in furthest.items():
            cluster.configure(name, {"groups": [group]})
        cluster.restart(*furthest.values())
        await write("late")
        await until(
            lambda: all(2 == revision_at(cluster, name, group) for group, name in furthest.items()), "no log has a gap", blocking=True
        )
        cluster.stop()

        for name in furthest.values():
            quorate.json("backup", str(tmp_path / name), "--data", str(cluster.data_path(name)))
            cluster.configure(name, {"groups": list(furthest)})
        quorate.json("backup", "merge", "--accept-loss", merged, *(str(tmp_path / name) for name in furthest.values()))
        cluster.start()  # this writes the settings
        cluster.kill()
        for name in cluster.names:
            cluster.wipe(name)
            quorate.json("restore", merged, "--config", str(cluster.directory.config_path(name)))
        cluster.start()
        cluster.wait_ready()

        for group in furthest:
            async with connect(cluster.endpoints, group=group, timeout=PATIENCE_S) as client:
                assert [(b"early", group), (b"late", group)] == [(item.key, item.text) for item in (await client.range()).items]


@pytest.mark.parametrize(("running", "loses_disk"), [("raft", True), ("logship", False)])
async def test_a_member_comes_back_at_another_address(tmp_path: Path, running: str, loses_disk: bool) -> None:
    """The engines with consensus move with their disks in tests/deterministic/cluster/node/test_moves.py."""
    quorate = Terminal(tmp_path)

    def is_back() -> bool:
        member = quorate.json("member", "list")[2]
        return (True, peer, client) == (member["voter"], member["peer_address"], member["client_address"])

    with running_cluster(tmp_path, engine=running) as cluster:
        cluster.stop("n3")
        peer, client = (f"127.0.0.1:{port}" for port in free_ports(2, tmp_path))
        with cluster.directory.changing() as record:
            record.nodes["n3"].peer, record.nodes["n3"].client = peer, client
        if loses_disk:
            cluster.wipe("n3")
        cluster.start("n3")
        if loses_disk:
            assert 2 == quorate("member", "move", "n3").code
            quorate.json("member", "move", "n3", "--peer", peer, "--client", client)
            quorate.json("member", "replace", "n3")

        await until(is_back, "n3 votes at its new address", blocking=True)
        cluster.wait_ready()
