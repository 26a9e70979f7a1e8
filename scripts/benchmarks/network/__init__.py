"""Trials of a cluster on separate hosts with packet-level faults. `scripts/bench network` and tests/full/cluster/test_networks.py run them.

hosts.py builds the network, systems.py and etcd.py start the servers and their clients, and situations.py has the faults. Each trial has a
process of its own, because the threads of a client library cannot leave the network namespace in which they were started.
"""

import json
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path

from benchmarks.checkouts import ROOT, Checkout
from benchmarks.processes import BenchError

TRIAL_TIMEOUT_S = 200.0
"""Longer than any situation, even if all of its requests time out."""


@dataclass(frozen=True, slots=True)
class Trial:
    situation: str
    engine: str
    """One of Quorate's engines, or "etcd"."""
    is_secured: bool = False
    """Whether Quorate requires TLS and users."""


@dataclass(frozen=True, slots=True)
class Outcome:
    seconds: float | None
    """The time that the situation measures, or None if its requests failed."""
    failure: str
    """Why the requests failed, or an empty string."""
    election_count: int
    """The rise of the highest term, which includes the elections that nobody won."""
    lease_count: int
    lost_lease_count: int


def run_trial(trial: Trial, directory: Path, root: Path = ROOT) -> Outcome:
    """Runs a trial with the nodes and clients of the checkout at `root`. The data and the logs stay in `directory`, which must be new.

    Raises `BenchError` if the hosts or the cluster cannot be set up.
    """
    directory.mkdir(parents=True)
    environment = Checkout(root, directory).environment
    environment["PYTHONPATH"] += f":{ROOT / 'scripts'}"
    command = ["setpriv", "--pdeathsig", "KILL", sys.executable, "-P", "-m", __name__, json.dumps(asdict(trial)), str(directory)]
    log = directory / "clients.log"
    with log.open("wb") as errors:
        try:
            output = subprocess.check_output(command, env=environment, stderr=errors, timeout=TRIAL_TIMEOUT_S)
        except subprocess.SubprocessError as error:
            raise BenchError(f"{trial} did not finish ({type(error).__name__}):\n{log.read_text(errors='replace')[-3000:]}") from None
    return Outcome(**json.loads(output.splitlines()[-1]))
