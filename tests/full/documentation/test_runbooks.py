"""Every block of docs/operations/runbooks.md, typed twice into a plain shell, on one cluster with TLS that goes through one incident after
another.
"""

import json
import shutil
import tomllib
from pathlib import Path

import pytest

from quorate import connect
from quorate.cluster.local import LocalCluster
from tests.support.documentation.pages import blocks, page
from tests.support.documentation.tours import Tour
from tests.support.waiting import PATIENCE_S, until

pytestmark = [pytest.mark.timeout(600)]

BLOCKS = {
    (section.splitlines()[0], number): block.body
    for section in page("docs/operations/runbooks.md").split("\n### ")
    if not section.startswith("Durable sagas")  # These need running sagas, so test_saga_runbooks.py follows them.
    for number, block in enumerate(blocks(section))
}


class Operator(Tour):
    def __init__(self, folder: Path, cluster: LocalCluster) -> None:
        super().__init__(folder)
        self.cluster, self.untried = cluster, set(BLOCKS)
        self.tls = cluster.directory.certificates_path
        shutil.copytree(self.tls, folder / "certificates")
        self.environment |= {
            "QUORATE_ENDPOINTS": cluster.endpoints,
            "QUORATE_AUTHORITY": f"{self.tls}/authority.pem",
            "QUORATE_CERTIFICATE": f"{self.tls}/admin.pem",
            "TLS": str(self.tls),
            "HOST": "127.0.0.1",
            "GROUP": "default",
            "SUCCESSOR": "n2",
            "CERTIFICATE": f"{self.tls}/admin.pem",
            "BACKUP": "recovered.backup",
        }

    def follow(self, title: str, number: int = 0, *, node: str = "n2", code: int = 0, again: int | None = None) -> str:
        """Returns the output of the first run. `again` is the exit code of the second, where there is nothing left for it to do."""
        self.untried.discard((title, number))
        self.environment |= {
            "NODE": node,
            "METRICS": f"https://{self.cluster.http_address(node)}/metrics",
            "CONFIG": str(self.cluster.directory.config_path(node)),
            "DATA": str(self.cluster.data_path(node)),
        }
        output = self.run(f"set -euo pipefail\n{BLOCKS[title, number]}", codes=[code])
        repeated = self.run(BLOCKS[title, number], codes=[code if again is None else again])
        assert again is not None or repeated.count("error:") == output.count("error:"), repeated
        return output

    async def wait_for(self, command: str, words: str) -> None:
        await until(lambda: words in self.run(f"{command} && echo succeeded", codes=range(6)), f"{command}: {words}", blocking=True)


async def while_all_nodes_run(operator: Operator) -> None:
    assert "n2 is now the leader" in operator.follow("Leaders change often")
    assert "seconds_count" in operator.follow("A slow disk")
    assert "is now the leader" in operator.follow("A slow disk", 1)
    assert "PEER" in operator.follow("A link is broken")  # test_broken_link.py breaks one.
    assert "MATCH" in operator.follow("A node is behind")
    for title in ("A disk is stalled", "A file is damaged", "A node has lost writes", "A node is cloned", "Clocks disagree"):
        assert "is the leader" in operator.follow(title)
    assert "is the leader" in operator.follow("The event loop is blocked")
    assert "nothing was rebuilt" in operator.follow("A replica has diverged")
    assert "Rebuilt group default on n2" in operator.follow("A replica has diverged", 1)
    operator.follow("Corrupt frames")
    operator.follow("Transactions do not finish")
    assert "is intact" in operator.follow("No recent backup")
    assert 2 == len(list(operator.folder.glob("cluster-*.backup")))
    for block in blocks(page("docs/operations/backup.md").partition("## Taking a backup")[2].partition("###")[0]):
        for _ in range(2):
            assert "is intact" in operator.run(block.body, codes=[0])
        assert "is intact" not in operator.run(f"export QUORATE_CERTIFICATE=missing.pem\n{block.body}", codes=range(1, 7))
    assert [0o600] * 6 == [file.stat().st_mode & 0o777 for file in operator.folder.glob("cluster-*") if file.stat().st_size > 100]


async def certificates_and_secrets(operator: Operator) -> None:
    shutil.copy(operator.tls / "n1.key", operator.tls / "n2.key")
    await operator.wait_for("! quorate certificates show", "succeeded")
    assert "n2.key" in operator.follow("TLS files are unusable", code=1)
    curl = f"curl -s --cacert $TLS/authority.pem --cert $TLS/admin.pem --key $TLS/admin.key https://{operator.cluster.http_address('n1')}/"
    await operator.wait_for(curl, "n2.key")  # the page of another node shows it too
    operator.follow("A certificate expires")
    await operator.wait_for("quorate certificates show", "succeeded")
    operator.follow("Handshakes fail")
    operator.follow("Handshakes fail", 1)

    operator.run("quorate user add shop", codes=[0])
    operator.follow("A secret has leaked")
    assert "is not allowed to read" in operator.run("env -u QUORATE_CERTIFICATE quorate --token-file shop.token get payroll", codes=[5])
    assert "payroll" in operator.follow("Requests are refused")
    operator.run("echo the-leaked-password | tee leaked.password | quorate user password shop", codes=[0])
    operator.follow("A secret has leaked", 1)
    as_shop = "env -u QUORATE_CERTIFICATE quorate --user shop --password-file {}.password get payroll"
    assert "invalid token" in operator.run(as_shop.format("leaked"), codes=[5])
    assert "is not allowed to read" in operator.run(as_shop.format("shop"), codes=[5])
    operator.follow("A secret has leaked", 2, again=2)


async def an_administrator_is_replaced(operator: Operator) -> None:
    cluster, title = operator.cluster, "An administrator's key has leaked"
    operator.run("quorate certificates create lost --signed-by certificates --user ada", codes=[0])
    operator.run("quorate --certificate lost/ada.pem user add ada", codes=[0])
    assert "remove the name from access.administrators" in operator.run("quorate user remove ada", codes=[2])

    operator.follow(title)
    for name in cluster.names:
        operator.follow(title, 1, node=name)
        # A local cluster rewrites the file at each start.
        cluster.configure(name, {"access": tomllib.loads(cluster.directory.config_path(name).read_text())["access"]})
        cluster.restart(name)
        cluster.wait_ready()
    assert "ada" in operator.follow(title, 2)
    operator.follow(title, 3, again=2)

    assert "user ada does not exist" in operator.run("quorate --certificate lost/ada.pem user list", codes=[5])


async def nodes_fail(operator: Operator) -> None:
    cluster = operator.cluster
    cluster.kill("n2", "n3")
    await until(lambda: cluster.leader() is None, "there is no leader", blocking=True)
    assert "Start or check n2" in operator.follow("No leader", code=3)
    cluster.start("n3")
    cluster.wait_ready("n1", "n3")
    assert "0 more can fail" in operator.follow("A node is down")

    cluster.wipe("n2")
    cluster.start("n2")
    await operator.wait_for("quorate status", "other disk")
    operator.follow("One disk is lost", again=5)
    await operator.wait_for("quorate status", "1 more can fail")
    operator.follow("Low on disk")  # test_alarm_runbooks.py uses disks that are really low.
    operator.run("quorate put cache/1 x", codes=[0])
    operator.follow("Low on disk", 1)
    operator.follow("Low on disk", 2)
    assert 'quorate_group_data_bytes{group="default"}' in operator.follow("The storage quota is exceeded")
    operator.run("quorate put cache/1 x", codes=[0])
    operator.follow("The storage quota is exceeded", 1, again=1)


async def two_disks_are_lost(operator: Operator) -> None:
    """n3 survives, without the last write."""
    cluster = operator.cluster
    async with connect(cluster.endpoints, credentials=cluster.credentials, timeout=PATIENCE_S) as client:
        kept = await client.put("x", "kept")
        await until(lambda: cluster.status("n3", timeout_s=30).groups["default"].revision >= kept.revision, "n3 has it", blocking=True)
        cluster.stop("n3")
        lost = await client.put("x", "lost")
    cluster.kill()
    cluster.wipe("n1")
    cluster.wipe("n2")

    shutil.copy(min(operator.folder.glob("cluster-*.backup")), operator.folder / "recovered.backup")  # of an earlier incident, without x
    operator.follow("A majority is lost", node="n3")
    assert "the latest writes may be lost" in operator.follow("A majority is lost", 1, node="n3", code=5)
    operator.run(f"{BLOCKS['A majority is lost', 1].rstrip()} --accept-loss", codes=[0])
    assert "--into is for a single node" in operator.follow("The only node is damaged", node="n3", code=2)
    restore_all(operator)

    async with connect(cluster.endpoints, credentials=cluster.credentials, timeout=PATIENCE_S) as client:
        read = (await client.get("x")).text
        assert lost.revision < (await client.put("x", "new")).revision
    for tail, verdict in (("info", "VALID"), ("ok", "INVALID")):
        write_history(operator.folder / "history.jsonl", ("write", "kept", "ok"), ("write", "lost", tail), ("read", read, "ok"))
        assert verdict == operator.run("quorate verify history.jsonl").split()[0]


def restore_all(operator: Operator) -> None:
    for name in operator.cluster.names:
        operator.follow("All data is lost", node=name)
    operator.cluster.start()
    operator.cluster.wait_ready()
    operator.follow("All data is lost", 1)


async def the_same_backup_is_needed_again(operator: Operator) -> None:
    cluster = operator.cluster
    before = json.loads(operator.run("quorate put x before --json", codes=[0]))["revision"]
    cluster.kill()
    operator.run(f"BACKUP=missing.backup\n{BLOCKS['All data is lost', 0]}", codes=[74])
    assert cluster.data_path("n2").exists(), "the data stays in place unless there is a backup to restore"
    restore_all(operator)

    assert before < json.loads(operator.run("quorate put x after --json", codes=[0]))["revision"]


def write_history(file: Path, *operations: tuple[str, str, str]) -> None:
    lines: list[dict[str, object]] = [{"quorate": "history", "version": 1, "model": "register"}]
    for process, (function, value, outcome) in enumerate(operations):
        argument, result = (value, None) if function == "write" else (None, value)
        for kind, carried in (("invoke", argument), (outcome, result)):
            lines.append({"type": kind, "process": process, "f": function, "key": "x", "value": carried, "time": len(lines)})
    file.write_text("".join(json.dumps(line) + "\n" for line in lines))


@pytest.mark.runbook("A secret has leaked", "An administrator's key has leaked")
async def test_every_runbook_works_as_written(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "nodes") as cluster:
        cluster.secure()
        cluster.configure_all({"access": {"administrators": ["admin", "ada"]}})
        cluster.start()
        cluster.wait_ready()
        operator = Operator(tmp_path, cluster)
        for trouble in (
            while_all_nodes_run,
            certificates_and_secrets,
            an_administrator_is_replaced,
            nodes_fail,
            two_disks_are_lost,
            the_same_backup_is_needed_again,
        ):
            await trouble(operator)
        cluster.kill("n2")
        cluster.wait_leader()
        assert "no longer a member" in operator.follow("A machine is lost", again=5)

    assert set() == operator.untried
