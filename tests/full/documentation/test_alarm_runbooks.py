"""Each test causes a fault on real nodes, sees its alarm, follows the runbook, and ends with a healthy cluster that has its data."""

import asyncio
import os
import re
import sys
from contextlib import ExitStack
from subprocess import PIPE

import pytest

from quorate import Credentials, Forbidden, Overloaded, connect
from quorate.cluster.dashboard.alarms import RATE_COUNT_MAX, Runbook
from quorate.cluster.node.capacity.disk_reserve import SNAPSHOT_INTERVAL_S
from quorate.cluster.node.monitoring.loop_steps import ALARM_S
from tests.support.cluster.processes import FAULTY, STEADY, follower
from tests.support.cluster.small_logs import log_events, put_many
from tests.support.documentation.runbooks import Operator, damage, operator, section
from tests.support.older_release import install_older_release
from tests.support.packages import install
from tests.support.tmpfs import tmpfs
from tests.support.waiting import PATIENCE_S, until

__all__ = ["operator"]
pytestmark = [pytest.mark.timeout(600)]

BUSY_SERVICE = f"""
import time
from aiohttp import web
from quorate.services import Service

class Busy(Service):
    name = "busy"

    def routes(self):
        return [web.get("/busy", self.compute)]

    async def compute(self, request):
        end = time.thread_time() + {2 * ALARM_S}
        while time.thread_time() < end:
            pass
        return web.Response()
"""
SHOP = """
import os, sys
from quorate.sync.transactions import Coordinator

coordinator = Coordinator(os.environ["QUORATE_ENDPOINTS"], service="shop")

@coordinator.action
def charge():
    open("charged", "w").close()

@charge.cancel
def refund():
    os.remove("charged")

with coordinator:
    if sys.stdin.read():
        with coordinator.begin():
            charge()
            os._exit(0)
"""
WALL_CLOCK = """
import os, time

true_ns = time.time_ns
time.time_ns = lambda: true_ns() + os.path.getsize(os.environ["CLOCK_FILE"]) * 10**9
"""
"""Sets a process's wall clock ahead by one second for each byte of a file. `quorate chaos clock` changes only the monotonic clock."""


def set_wall_clock(operator: Operator, node: str, *, ahead_s: int) -> None:
    (operator.folder / f"{node}.clock").write_bytes(bytes(ahead_s))


async def start_with_wall_clocks(operator: Operator, engine: str, *, tls: bool = False) -> None:
    (operator.folder / "sitecustomize.py").write_text(WALL_CLOCK)
    for name in operator.prepare(engine, tls=tls).names:
        set_wall_clock(operator, name, ahead_s=0)
        operator.cluster.start(name, environment={"PYTHONPATH": str(operator.folder), "CLOCK_FILE": f"{operator.folder}/{name}.clock"})
    await operator.start()


async def fill_cache(operator: Operator, refusal: str, *, refused_s: float = 10) -> None:
    async with operator.connect() as client:
        with pytest.raises(Overloaded, match=refusal):
            for number in range(5_000):
                await client.put(f"cache/{number}", os.urandom(20_000), timeout=refused_s)


@pytest.mark.runbook("No leader", "A node is down")
async def test_stopped_nodes_are_started(operator: Operator) -> None:
    cluster = await operator.create("fastpaxos")
    cluster.kill("n2", "n3")
    await operator.alarm(Runbook.NO_LEADER, "default")
    await until(lambda: cluster.leader() is None, "the leader has stepped down", blocking=True)
    assert "Start or check n2" in operator.follow("No leader", codes=(3,))
    cluster.start("n3")
    cluster.wait_ready("n1", "n3")
    await operator.alarm(Runbook.NODE_DOWN, "n2 is not responding")
    assert "0 more can fail" in operator.follow("A node is down", node="n2")
    cluster.start("n2")
    await operator.check_healthy(without=Runbook.NODE_DOWN)


@pytest.mark.runbook("Leaders change often")
async def test_a_node_that_pauses_gives_up_the_leadership(operator: Operator) -> None:
    cluster = await operator.create("raft")

    def pause_the_leader() -> str:
        cluster.pause(leader := cluster.wait_leader())
        cluster.wait_leader(other_than=leader)
        cluster.resume(leader)
        cluster.wait_ready()
        return operator.alarms(Runbook.MANY_LEADERS)

    await until(lambda: "default" in pause_the_leader(), "the alarm is raised", blocking=True, patience_s=3 * PATIENCE_S)
    busy, successor = cluster.wait_leader(), follower(cluster)
    for group in re.search("groups? (.+) changed", operator.alarms(Runbook.MANY_LEADERS))[1].split(", "):
        operator.environment |= {"GROUP": group, "SUCCESSOR": successor}
        operator.follow("Leaders change often", node=busy)
        assert successor == cluster.status(successor, timeout_s=PATIENCE_S).groups[group].leader
    await operator.check_healthy()


@pytest.mark.runbook("A node is behind")
async def test_a_node_behind_a_slow_network_catches_up(operator: Operator) -> None:
    def lag() -> int:
        matches = dict(re.findall(r"^(n\d) .*? ([\d,]+) +127\.", operator.follow("A node is behind"), re.MULTILINE))
        return int(matches["n1"].replace(",", "")) - int(matches["n2"].replace(",", ""))

    cluster = await operator.create("zab", proxied=True, **STEADY)
    operator.run("quorate leader transfer n1", codes=[0])
    operator.chaos("bandwidth 50kB/s --link n1:n2 --for 10m")
    await put_many(cluster, "filler", 3_000)
    await operator.alarm(Runbook.BEHIND, "n2 is")
    assert lag() > 0
    operator.chaos("heal")
    await until(lambda: lag() == 0, "n2 has caught up", blocking=True)
    await operator.check_healthy(without=Runbook.BEHIND)


@pytest.mark.exhaustive(keep=2)
@pytest.mark.runbook("Low on disk")
@pytest.mark.parametrize(("engine", "remedy"), [("multipaxos", "enlarge"), ("kraft", "delete"), ("fastpaxos", "delete")])
async def test_writes_resume_on_disks_that_were_low(operator: Operator, engine: str, remedy: str) -> None:
    cluster = operator.prepare(engine, disk={"reserve_mib": 40})
    with ExitStack() as mounts:
        for name in cluster.names:
            mounts.enter_context(tmpfs(cluster.data_path(name), 64))
        await operator.start()
        await fill_cache(operator, "low on disk", refused_s=3 * SNAPSHOT_INTERVAL_S)  # By then, the nodes have freed what they can.
        await operator.alarm(Runbook.LOW_DISK, "new data is refused")
        assert "is low on disk" in operator.follow("Low on disk", node="n2")
        if remedy == "delete":
            operator.follow("Low on disk", 1)
        for name in cluster.names:
            if remedy == "enlarge":
                operator.run(f"mount -o remount,size=2g {cluster.data_path(name)}", codes=[0])
            else:
                operator.follow("Low on disk", 2, node=name)
        await until(lambda: "is low" not in operator.alarms(Runbook.LOW_DISK), "no node is low", blocking=True, patience_s=2 * PATIENCE_S)
        await operator.check_healthy()


@pytest.mark.runbook("The storage quota is exceeded")
async def test_keys_are_deleted_and_then_the_quota_is_raised(operator: Operator) -> None:
    cluster = await operator.create("multipaxos", tls=True, store={"quota_mib": 2})
    await fill_cache(operator, "quota is exceeded")
    await operator.alarm(Runbook.QUOTA, "is exceeded")
    sizes = re.findall(r'group="(\w+)"} (\S+)', operator.follow("The storage quota is exceeded", node="n2"))
    assert "default" == max(sizes, key=lambda size: float(size[1]))[0]
    operator.follow("The storage quota is exceeded", 1)
    await operator.check_healthy(without=Runbook.QUOTA)

    await fill_cache(operator, "quota is exceeded")
    cluster.configure_all({"store": {"quota_mib": 8}})
    operator.restart_each()
    await operator.check_healthy(without=Runbook.QUOTA)


@pytest.mark.runbook("A file is damaged")
async def test_a_damaged_log_is_replaced_and_a_displaced_directory_is_moved_back(operator: Operator) -> None:
    cluster = await operator.create("fastpaxos")
    damage(data := cluster.data_path("n2"), 5)
    await operator.alarm(Runbook.FILE_DAMAGED, "The node has replaced the file")
    assert "The node has replaced the file" in " ".join(operator.follow("A file is damaged").split())

    moved = data.rename(operator.folder / "moved")
    await operator.alarm(Runbook.FILE_DAMAGED, "The node acknowledges nothing more")
    assert "The node acknowledges nothing more" in " ".join(operator.follow("A file is damaged", codes=(0, 3)).split())
    cluster.stop("n2")
    moved.rename(data)
    cluster.start("n2")
    await operator.check_healthy(without=Runbook.FILE_DAMAGED)
    assert "log_incomplete" not in cluster.log_path("n2").read_text()


@pytest.mark.runbook("A replica has diverged")
async def test_a_diverged_replica_is_rebuilt_with_and_without_a_majority(operator: Operator) -> None:
    cluster = await operator.create("raft", **FAULTY, **STEADY)
    cluster.call("n2", "fault_state", "default", timeout_s=PATIENCE_S)
    operator.run("quorate replicas check", codes=[1])
    await operator.alarm(Runbook.REPLICA_DIVERGED, "n2")
    assert "Rebuilt group default on n2" in operator.follow("A replica has diverged", node="n2", strict=False)
    await operator.check_healthy(without=Runbook.REPLICA_DIVERGED)

    cluster.stop("n3")
    cluster.wait_ready("n1", "n2")
    cluster.call("n2", "fault_state", "default", timeout_s=PATIENCE_S)
    operator.run("quorate replicas check", codes=[1])
    await operator.alarm(Runbook.REPLICA_DIVERGED, "none of them was stopped")
    assert "Rebuilt group default on n2" in operator.follow("A replica has diverged", 1, codes=(0, 3))
    cluster.start("n3")
    await operator.check_healthy(without=Runbook.REPLICA_DIVERGED)


@pytest.mark.runbook("Clocks disagree")
async def test_a_clock_is_corrected_without_a_restart(operator: Operator) -> None:
    await start_with_wall_clocks(operator, "zab")
    set_wall_clock(operator, "n2", ahead_s=30)
    for other in ("n1", "n3"):
        await operator.alarm(Runbook.CLOCK_SKEW, f"{other}: The clock of n2")
    assert {"n2"} == set(re.findall(r"clock of (n\d) is at least \S+ s ahead", " ".join(operator.follow("Clocks disagree").split())))
    set_wall_clock(operator, "n2", ahead_s=0)
    await operator.check_healthy(without=Runbook.CLOCK_SKEW)


@pytest.mark.runbook("The event loop is blocked")
async def test_a_service_that_blocks_the_loop_is_reported_until_it_stops(operator: Operator) -> None:
    install(operator.folder, "busy", BUSY_SERVICE, {"quorate.services": {"busy": "busy:Busy"}})
    cluster = operator.prepare("kraft", **STEADY)
    await operator.start(PYTHONPATH=str(operator.folder))
    operator.run(f"curl -fsS http://{cluster.http_address('n2')}/busy", codes=[0])
    await operator.alarm(Runbook.LOOP_BLOCKED, "n2: One step")
    assert "One step of the event loop" in operator.follow("The event loop is blocked")
    assert "loop_blocked" in [line["kind"] for line in log_events(cluster, "n2", "alarm raised")]
    await operator.check_healthy(without=Runbook.LOOP_BLOCKED)


@pytest.mark.runbook("Corrupt frames")
async def test_the_logs_name_the_follower_that_sends_corrupt_frames(operator: Operator) -> None:
    cluster = await operator.create("multipaxos", tls=True, proxied=True, **STEADY)
    operator.run("quorate leader transfer n1", codes=[0])
    operator.chaos("corrupt 10% --link 'n2>n1' --link 'n2>n3' --for 10m")
    await operator.alarm(Runbook.CORRUPT_FRAMES, "received by n1")
    await until(lambda: float(operator.follow("Corrupt frames", node="n1").split()[-1]), "the leader's count rises", blocking=True)
    assert 0 == float(operator.follow("Corrupt frames", node="n2").split()[-1])
    assert {"n2"} == {line["peer"] for name in cluster.names for line in log_events(cluster, name, "corrupt frame")}
    operator.chaos("heal")
    await operator.check_healthy()


@pytest.mark.runbook("No recent backup")
async def test_a_backup_ends_the_alarm(operator: Operator) -> None:
    await start_with_wall_clocks(operator, "fastpaxos", tls=True)
    operator.run("quorate backup yesterday.backup", codes=[0])
    for name in operator.cluster.names:
        set_wall_clock(operator, name, ahead_s=27 * 3_600)
    await operator.alarm(Runbook.NO_BACKUP, "Last backup")
    assert "is intact" in operator.follow("No recent backup")
    await operator.check_healthy(without=Runbook.NO_BACKUP)


@pytest.mark.runbook("A certificate expires", "TLS files are unusable")
async def test_a_certificate_gets_its_key_and_is_renewed_without_a_restart(operator: Operator) -> None:
    cluster = await operator.create("raft", tls=True)
    operator.run("quorate certificates create short --signed-by certificates --node n2=$HOST --days 2 && cp short/n2.pem $TLS", codes=[0])
    await operator.alarm(Runbook.TLS_FILES, "n2.key")
    assert "n2.key" in operator.follow("TLS files are unusable", codes=(1,))
    operator.run("cp short/n2.pem short/n2.key $TLS", codes=[0])
    await operator.alarm(Runbook.CERTIFICATE, "of n2 expires")
    operator.follow("A certificate expires", node="n2")
    await operator.check_healthy(without=Runbook.CERTIFICATE)
    cluster.restart("n2")
    await operator.check_healthy(without=Runbook.TLS_FILES)


@pytest.mark.runbook("Handshakes fail", "Requests are refused")
async def test_a_program_gets_a_valid_certificate_and_then_its_permission(operator: Operator) -> None:
    cluster = await operator.create("zab", tls=True)
    operator.run("quorate certificates create shop --user shop", codes=[0])
    operator.run("quorate role allow app read --prefix app/ && quorate user add shop --role app", codes=[0])
    url = f"https://{cluster.http_address('n2')}/?[0-{2 * RATE_COUNT_MAX}]"
    operator.run(f"curl -so /dev/null --cacert $QUORATE_AUTHORITY --cert shop/shop.pem --key shop/shop.key '{url}' || true")
    await operator.alarm(Runbook.HANDSHAKES, "failed on n2")
    assert "signed by a different CA" in log_events(cluster, "n2", "TLS handshake failed")[0]["reason"]
    operator.environment["CERTIFICATE"] = "shop/shop.pem"
    assert "verification failed" in operator.follow("Handshakes fail", codes=(2,))
    operator.follow("Handshakes fail", 1)
    operator.run("cp renewed-*/shop.* shop", codes=[0])
    operator.follow("Handshakes fail")

    credentials = Credentials(authority=cluster.credentials.authority, certificate=operator.folder / "shop/shop.pem")
    async with connect(cluster.endpoints, credentials=credentials, timeout=PATIENCE_S) as shop:
        for _ in range(2 * RATE_COUNT_MAX):
            with pytest.raises(Forbidden):
                await shop.get("key0")
    await operator.alarm(Runbook.REFUSALS, "requests were denied")
    assert re.search("shop.*key0", operator.follow("Requests are refused"))
    operator.run("quorate role allow app read --prefix key", codes=[0])
    assert "<value 0>" == operator.run("quorate --certificate shop/shop.pem get key0", codes=[0])
    await operator.check_healthy()


@pytest.mark.runbook("Transactions do not finish")
async def test_a_restarted_participant_finishes_its_transaction(operator: Operator) -> None:
    await operator.create("kraft")
    (operator.folder / "shop.py").write_text(SHOP)
    operator.run("echo crash | python shop.py && test -e charged", codes=[0])
    await operator.alarm(Runbook.TRANSACTIONS, "1 unfinished")
    assert "needs the action charge@shop" in operator.follow("Transactions do not finish")
    shop = await asyncio.create_subprocess_exec(sys.executable, "shop.py", stdin=PIPE, cwd=operator.folder, env=operator.environment)
    try:
        await operator.check_healthy(without=Runbook.TRANSACTIONS)
    finally:
        shop.kill()
        await shop.communicate()
    assert not (operator.folder / "charged").exists()


async def test_an_exposed_cluster_is_secured_while_it_runs(operator: Operator) -> None:
    cluster = await operator.create("multipaxos")
    address = cluster.addresses["n2"]
    # The node counts this short form of the loopback address as exposed, so the test need not open a port to the network.
    cluster.configure("n2", {"client": {"listen": address.replace("127.0.0.1", "127.1"), "advertise": address}, "insecure": True})
    cluster.restart("n2")

    operator.secure()
    cluster.configure_all({"tls": {"mode": "both"}, "access": {"mode": "observe"}})
    operator.restart_each()
    cluster.configure("n2", {"insecure": False})
    cluster.configure_all({"tls": {"mode": "required"}, "access": {"mode": "required"}})
    operator.restart_each()
    await operator.check_healthy()
    operator.run("env -u QUORATE_CERTIFICATE -u QUORATE_KEY quorate get key0", codes=[5])


@pytest.mark.runbook("Nodes run different releases")
async def test_an_interrupted_upgrade_is_finished(operator: Operator) -> None:
    cluster, runbook = operator.prepare("fastpaxos"), section("Nodes run different releases")
    await operator.start(**install_older_release(operator.folder / "release"))
    cluster.restart("n1")
    cluster.wait_ready()
    await operator.alarm(Runbook.MIXED_RELEASES, "different releases")
    assert "n2, n3" in operator.take_advice(runbook, "upgrade status")
    operator.restart_each()
    operator.take_advice(runbook, "upgrade finish")
    await operator.check_healthy(without=Runbook.MIXED_RELEASES)


@pytest.mark.runbook("A machine is lost")
async def test_a_new_node_takes_the_place_of_a_lost_machine(operator: Operator) -> None:
    cluster = await operator.create("raft", tls=True)
    cluster.kill("n2")
    cluster.wipe("n2")
    await operator.alarm(Runbook.NODE_DOWN, "n2 is not responding")
    operator.follow("A machine is lost", node="n2")
    cluster.start(cluster.add_node())
    operator.run(f"quorate member add n4 --client {cluster.addresses['n4']}", codes=[0])
    operator.environment["QUORATE_ENDPOINTS"] = ",".join(cluster.addresses[name] for name in ("n1", "n3", "n4"))
    await operator.check_healthy(without=Runbook.NODE_DOWN)
