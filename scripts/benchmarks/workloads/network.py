"""Measures clusters on separate hosts, which are network namespaces around a router that injects packet-level faults. It needs root.

  thin-followers          the median of three puts of 1.4 MiB, with both followers at 8 Mbit/s
  lossy-regions           the median of five puts of 1 MiB, with followers 60 and 80 ms away (round trip) and 1% packet loss
  unreachable-leader      the first write after the path between the application and the leader has failed
  idle-watch              a write and its event, on an etcd watch that was idle for longer than a firewall remembers connections
  blackout                the longest time until a write succeeds, after all packets were dropped for 4, 7 and 14 s
  forgotten-connections   the first write after a firewall has forgotten all connections
  mtu-black-hole          the longest of eight puts of 4 KiB, while the first leader's links to its peers drop packets over 1,400 bytes

These run only on request:

  thin-client             a put and a read of 1.4 MiB by a client at 2 Mbit/s, which holds a lease of 4 s
  thin-snapshot           the restart of a follower at 1.5 Mbit/s that needs a snapshot (not for etcd)
  load-balancer           a put of 1.4 MiB through one address that leads to each node in turn
  forwarded-port          the same through one address that leads to a follower

Each trial has a new cluster with default timing. In most of them, four other clients hold leases of 10 s. A request fails after 20 s.
Both systems have a connected Python client. etcd's starts at the leader, and tries the next member if a small request takes over 1 s.
A failed request, an election or a lost lease is a result, and does not change the exit code.
"""

import shutil
from dataclasses import asdict
from importlib.util import find_spec

from benchmarks import peers
from benchmarks.checkouts import ROOT
from benchmarks.network import Trial, run_trial
from benchmarks.network.hosts import missing_requirement
from benchmarks.processes import BenchError
from benchmarks.quorate_cluster import BASELINE, system_name
from benchmarks.results import Results
from benchmarks.rounds import progress, turns
from benchmarks.run import Run


def measure(run: Run) -> None:
    options = run.options
    if reason := missing_requirement():
        raise BenchError(reason)
    if find_spec("aetcd") is None:
        raise BenchError("this workload needs the development environment; run scripts/environment dev")
    systems = {system_name(engine): (engine, ROOT) for engine in options.engines}
    if options.baseline:
        systems[BASELINE] = "raft", options.baseline
    if options.against:
        peers.check_server("etcd")
        systems["etcd"] = "etcd", ROOT
    for round_, situation, system in turns(options.rounds, options.situations, systems):
        if (situation, system) == ("thin-snapshot", "etcd"):
            continue
        (engine, root), directory = systems[system], run.data / f"{situation}-{system}-{round_}"
        try:
            outcome = run_trial(Trial(situation, engine, is_secured=bool(options.tls) and situation != "idle-watch"), directory, root)
        finally:
            for log in directory.glob("*.log") if options.logs else ():
                (options.logs / directory.name).mkdir(parents=True, exist_ok=True)
                shutil.copy(log, options.logs / directory.name)
        shutil.rmtree(directory)
        progress(f"  {system}: {outcome.failure or f'{outcome.seconds:.2f} s'}")
        run.emit({"system": system, "op": situation, "round": round_} | asdict(outcome))
    run.report.network(Results(run.rows), options.situations)
