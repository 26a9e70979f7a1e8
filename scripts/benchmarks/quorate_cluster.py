"""A Quorate cluster of three node processes with default settings, started through the command line."""

import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.checkouts import ROOT, Checkout
from benchmarks.cluster import MEMBERS, Cluster, call, samples
from benchmarks.processes import Children
from quorate.cluster.local.ports import free_ports
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.testkit.comparison.engines import REFERENCE

CLIENT = (sys.executable, Path(__file__).parent / "load" / "quorate_load.py")
BASELINE = "baseline"
"""The name under which the results of the --baseline checkout are reported."""
ETCD_API = "etcd-api"
"""The name under which the results of etcd's Go client on Quorate's etcd port are reported."""
SYNC_COUNTER = "quorate_log_syncs_total"


def system_name(engine: str) -> str:
    """Returns "quorate" for Raft, and a name such as "quorate-zab" for any other engine."""
    return "quorate" if engine == REFERENCE else f"quorate-{engine}"


class Quorate(Cluster):
    def __init__(self, children: Children, data: Path, engine: str = REFERENCE, groups: Sequence[str] = (), root: Path = ROOT) -> None:
        """Configures three nodes that run the checkout at `root`. The nodes host `groups` in addition to the default group."""
        super().__init__(children, data)
        self.name = data.name
        self.checkout = Checkout(root, data)
        ports = free_ports(3 * MEMBERS, data)
        self._clients, peers, self._http = ports[:MEMBERS], ports[MEMBERS : 2 * MEMBERS], ports[2 * MEMBERS :]
        members = "".join(
            f'[members.n{n + 1}]\nnumber = {n + 1}\npeer = "127.0.0.1:{peers[n]}"\nclient = "127.0.0.1:{self._clients[n]}"\n'
            for n in range(MEMBERS)
        )
        for n in range(MEMBERS):
            self.config(n).write_text(
                f'cluster = "bench"\nengine = "{engine}"\nnode = "n{n + 1}"\ndata = {json.dumps(str(data / f"n{n + 1}"))}\n'
                f"groups = {json.dumps(list(groups))}\n"
                f'[peer]\nlisten = "127.0.0.1:{peers[n]}"\n[client]\nlisten = "127.0.0.1:{self._clients[n]}"\n'
                f'[http]\nlisten = "127.0.0.1:{self._http[n]}"\n{members}'
            )

    def config(self, number: int) -> Path:
        return self.data / f"n{number + 1}.toml"

    @property
    def endpoints(self) -> list[str]:
        return [f"127.0.0.1:{port}" for port in self._clients]

    def start_member(self, number: int, *, restart: bool) -> subprocess.Popen[bytes]:
        command = *self.checkout.quorate, "node", "--config", self.config(number)
        return self.children.spawn(command, self.log, env=self.checkout.environment)

    def ready(self, number: int) -> bool:
        try:
            call(f"http://127.0.0.1:{self._http[number]}/ready")
        except OSError:
            return False
        return True

    def metrics(self, number: int) -> str:
        return call(f"http://127.0.0.1:{self._http[number]}/metrics")

    def leader(self) -> int | None:
        """Returns the index of the default group's leader. The groups of services have their own leaders, which are ignored."""
        for number in range(MEMBERS):
            try:
                if samples(self.metrics(number), ("quorate_is_leader",), f'group="{DEFAULT_GROUP}"') > 0:
                    return number
            except OSError:
                continue
        return None

    def all_up(self) -> bool:
        return all(self.ready(number) for number in range(MEMBERS))

    def build(self) -> str:
        return "compiled" if samples(self.metrics(0), ("quorate_build_info",), 'build="compiled"') else "interpreted"

    def terms(self) -> list[float]:
        """Returns each member's term, which increases with every election."""
        return [samples(self.metrics(number), ("quorate_term",)) for number in range(MEMBERS)]

    def fsync_counts(self) -> list[float]:
        return [samples(self.metrics(number), (SYNC_COUNTER,)) for number in range(MEMBERS)]


class QuorateAsEtcd(Cluster):
    """A Quorate cluster whose endpoints are its etcd ports. It is measured exactly like etcd, so it does not derive from `Quorate`."""

    name = ETCD_API

    def __init__(self, children: Children, data: Path, root: Path = ROOT) -> None:
        super().__init__(children, data)
        self._nodes = Quorate(children, data / "nodes", root=root)
        self._nodes.log = self.log
        self._endpoints = [f"127.0.0.1:{port}" for port in free_ports(MEMBERS, data)]
        for number, endpoint in enumerate(self._endpoints):
            with self._nodes.config(number).open("a") as config:
                config.write(f'[services.etcd]\nlisten = "{endpoint}"\n')

    @property
    def endpoints(self) -> list[str]:
        return self._endpoints

    def start_member(self, number: int, *, restart: bool) -> subprocess.Popen[bytes]:
        return self._nodes.start_member(number, restart=restart)

    def leader(self) -> int | None:
        return self._nodes.leader()

    def all_up(self) -> bool:
        return self._nodes.all_up()

    def metrics(self, number: int) -> str:
        return self._nodes.metrics(number)

    def fsync_counts(self) -> list[float]:
        return self._nodes.fsync_counts()
