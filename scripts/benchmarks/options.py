"""The command line of scripts/bench."""

import argparse
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from benchmarks.checkouts import checkout_path
from benchmarks.cluster import Durations
from benchmarks.quorate_cluster import ETCD_API
from quorate.protocols.engines import ENGINES

PEERS = ("etcd", "zookeeper", "redis")
KINDS = ("native", "python")
OPS = ("write", "separate-write", "read", "leader-read", "watch", "failover")
"""The operations that are measured by default."""
QUORATE_OPS = ("held-handover", "task-handover")
"""Operations that are measured on Quorate only."""
LOCK_OPS = ("lock", "handover", *QUORATE_OPS)
LOCK_CLIENTS = ("etcd", ETCD_API, "zookeeper-python", "redis-python")
"""The clients of other systems that are included in the lock benchmarks."""
PEER_CLIENTS = {
    "separate-write": ("etcd", ETCD_API, "zookeeper"),
    "watch": ("etcd", ETCD_API),
    "leader-read": ("zookeeper",),
    **dict.fromkeys(QUORATE_OPS, ()),
}
"""The clients of other systems that support an operation, for each operation that not all of them support."""
WORKLOADS = ("quorate", "memory", "one-put", "local", "keys", "decisions", "puts", "update", "images", "at", "saga", "empty-saga")
"""The default workloads of --transactions. benchmarks/transactions.py describes them."""
DBOS_WORKLOADS = ("dbos", "empty-dbos")
IN_FLIGHT_MAX = 4096
WATCHES_MAX = 50_000
KILL_AT_S = 4.0
FAILOVER_S = 16.0

DESCRIPTION = """\
Benchmark Quorate on this machine, alone or against etcd, ZooKeeper and Redis.

Each cluster has three members with default settings, and all data is on one file system. In every round, the systems take turns
on each operation and concurrency level, so that a slowdown of the machine affects all of them. Compare ratios within one
run, never absolute figures from different runs.

The load consists of closed loops with N requests in flight, over 10,000 random keys with 100-byte values. One process drives
Quorate with ordinary `await client.put(...)` calls. The other systems use their native Go and Java clients ("etcd", "zookeeper")
and Python clients from PyPI ("etcd-python", ...). At the end, every write that Quorate acknowledged is read back. The system
"quorate" uses Raft, and --engines adds clusters with other engines. --etcd-api adds the system "etcd-api", which is a Quorate
cluster that etcd's Go client drives through the etcd port. As with etcd, the connections are spread evenly over the three members.

In "write" and "read", the loops share one Quorate client, or up to eight clients of another system. In "separate-write", every
loop has a client of its own, with its own connection and session, so no client can combine requests. "watch" writes one key
that N watches follow, 20 for each client, and measures the time from the start of the write until the last watch has the event.
"leader-read" uses Consistency.LEADER. ZooKeeper's read is the same as in "read", because its sync also trusts the leader."""
EXAMPLES = """\
examples:
  scripts/bench --quick                                  measure only Quorate; takes three minutes
  scripts/bench --install-peers                          install Debian's etcd, ZooKeeper, Redis, Go and Java (as root)
  scripts/bench --against etcd,zookeeper                 run the full comparison; takes an hour
  scripts/bench --against etcd --clients native --ops write --in-flight 64,256 --rounds 3
  scripts/bench --against etcd --clients native --ops separate-write --in-flight 64,256     use 64 and 256 separate clients
  scripts/bench --against etcd --clients native --ops watch     deliver one event to 1,000 and to 10,000 watches
  scripts/bench --against etcd --etcd-api --clients native --ops write,read --in-flight 64     compare the etcd port with etcd
  scripts/bench --engines zab,kraft,multipaxos --ops write --in-flight 64,256     compare other engines with Raft
  scripts/bench --quick --baseline ../baseline           compare this checkout with another one
  scripts/bench --transactions --in-flight 1,16,64       compare two-phase commit on PostgreSQL with its upper bound
  scripts/bench --transactions --workloads saga,dbos --in-flight 1,16      compare a two-step saga with a DBOS workflow
  scripts/bench --locks --against etcd,zookeeper,redis --in-flight 1,16,64,128    measure lock throughput and handover latency
  scripts/bench --expensive --against etcd               measure a light client beside expensive requests, on both ports
  scripts/bench --production --quick --rounds 3          compare the etcd port with etcd under Kubernetes' load, with TLS and a user
  scripts/bench --local                                  compare in-process primitives with libraries from PyPI; takes 30 seconds
  scripts/bench --state --soak 600                       measure memory, restarts and snapshots of a million keys; count elections

exit codes: 0 success, 1 a measurement failed or an acknowledged write was lost, 2 usage error"""


@dataclass(frozen=True, slots=True)
class Options:
    """The settings of one run."""

    against: list[str]
    engines: list[str]
    baseline: Path | None
    etcd_api: bool
    clients: list[str]
    ops: list[str]
    in_flight: list[int]
    watches: list[int]
    rounds: int
    trials: int
    durations: Durations
    warm_up_s: float
    spread_reads: bool
    state: bool
    state_keys: int
    soak_s: float
    transactions: bool
    workloads: list[str]
    local: bool
    expensive: bool
    production: bool
    loads: list[str]
    load_scale: float
    json: Path | None
    data: Path | None
    install_peers: bool

    @property
    def cells(self) -> list[tuple[str, int]]:
        """The closed-loop measurements of one round. Each is an operation with its number of requests in flight or of watches."""
        return [(op, count) for op in self.ops if op != "failover" for count in (self.watches if op == "watch" else self.in_flight)]


def names(known: tuple[str, ...]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        given = [name for name in text.split(",") if name]
        for name in given:
            if name not in known:
                raise argparse.ArgumentTypeError(f"must be one of {', '.join(known)}, got {name!r}")
        return list(dict.fromkeys(given))

    return parse


def _counts(text: str, count_max: int = IN_FLIGHT_MAX) -> list[int]:
    counts = [int(word) for word in text.split(",") if word]
    if not counts or not all(1 <= count <= count_max for count in counts):
        raise argparse.ArgumentTypeError(f"must be comma-separated numbers from 1 to {count_max}, got {text!r}")
    return counts


def _positive(text: str) -> float:
    value = float(text)
    if value <= 0:
        raise argparse.ArgumentTypeError(f"must be positive, got {text}")
    return value


def _count(text: str) -> int:
    value = int(text)
    if value < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {text}")
    return value


def parse(words: list[str]) -> Options:
    """Parses the command line. On a usage error, prints a message and exits with code 2."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench", description=DESCRIPTION, epilog=EXAMPLES, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--against", type=names(PEERS), default=[], metavar="LIST", help=f"other systems to compare with: {','.join(PEERS)}")
    add(
        "--engines",
        type=names(ENGINES),
        default=["raft"],
        metavar="LIST",
        help=f"Quorate engines to measure in addition to raft: {','.join(ENGINES)}",
    )
    add("--baseline", type=checkout_path, metavar="DIR", help="another checkout to compare with; its nodes and client are measured too")
    add("--etcd-api", action="store_true", help="also measure Quorate's etcd port, with the Go client that measures etcd")
    add(
        "--clients",
        type=names(KINDS),
        default=list(KINDS),
        metavar="LIST",
        help="which clients to use for the other systems: native,python (default: both)",
    )
    add(
        "--ops",
        type=names((*OPS, *LOCK_OPS)),
        metavar="LIST",
        help=f"operations to measure: {', '.join((*OPS, *LOCK_OPS))} (default: {','.join(OPS)}, or none with --state or --soak)",
    )
    add("--in-flight", type=_counts, default=[1, 16, 64, 256], metavar="LIST", help="requests in flight (default: 1,16,64,256)")
    add(
        "--watches",
        type=lambda text: _counts(text, WATCHES_MAX),
        default=[1_000, 10_000],
        metavar="LIST",
        help="numbers of watches for the operation watch (default: 1000,10000)",
    )
    add(
        "--secs",
        type=_positive,
        metavar="N",
        help="seconds to measure each operation at each concurrency, after a 2 s warm-up (default: 10; with --quick or --expensive: 2)",
    )
    add("--rounds", type=_count, metavar="N", help="number of times to repeat each measurement (default: 5; with --quick: 2)")
    add("--trials", type=_count, metavar="N", help="number of failovers per system (default: the number of rounds)")
    add("--quick", action="store_true", help="use short measurements and few rounds; not accurate enough to publish")
    add("--state", action="store_true", help="measure memory per key, restart time and snapshots with a million small keys")
    add("--state-keys", type=_count, default=1_000_000, metavar="N", help="number of keys for --state (default: 1000000)")
    add("--soak", type=_positive, default=0.0, metavar="SECS", help="run at full load for this long and count elections; none should occur")
    add(
        "--transactions",
        action="store_true",
        help="measure only distributed transactions and their failover, on a temporary PostgreSQL server",
    )
    add(
        "--workloads",
        type=names((*WORKLOADS, *DBOS_WORKLOADS)),
        metavar="LIST",
        help=f"what --transactions measures: {', '.join((*WORKLOADS, *DBOS_WORKLOADS))} (default: all but the last two, which install "
        "DBOS from PyPI); failover is measured only with quorate",
    )
    add(
        "--local",
        action="store_true",
        help="compare only the in-process rate limiters, circuit breakers and hashing with libraries from PyPI",
    )
    add("--expensive", action="store_true", help="measure only the latency of a light client beside each load of expensive requests")
    add("--loads", metavar="LIST", help="the loads of --expensive, such as ranges,million-deletion (default: all)")
    add("--production", action="store_true", help="compare only the etcd port and etcd, with mutual TLS, a user and Kubernetes' requests")
    add("--locks", action="store_true", help="measure writes and all lock operations; skips clients that do not support locks")
    add("--json", type=Path, metavar="FILE", help="write the results to this file, one JSON row per line")
    add("--data", type=Path, metavar="DIR", help="an existing directory for the data of all systems (default: a temporary one)")
    add("--spread-reads", action="store_true", help="send Quorate's reads to all nodes in turn instead of to the leader")
    add("--only-peers", action="store_true", help="measure only the systems given with --against and --etcd-api")
    add("--install-peers", action="store_true", help="install etcd, ZooKeeper and Redis from Debian packages and exit")
    given = parser.parse_args(words)
    if given.only_peers and (not (given.against or given.etcd_api) or given.state or given.soak):
        parser.error("--only-peers requires --against or --etcd-api, and cannot be combined with --state or --soak")
    if given.only_peers and given.engines != ["raft"]:
        parser.error("--only-peers cannot be combined with --engines")
    if given.baseline and (given.only_peers or given.transactions or given.local or given.state or given.soak):
        parser.error("--baseline cannot be combined with --only-peers, --transactions, --local, --state or --soak")
    if given.etcd_api and (given.transactions or given.local):
        parser.error("--etcd-api cannot be combined with --transactions or --local")
    changed = {name for name, value in vars(given).items() if value != parser.get_default(name)}
    if given.production and changed - {"production", "quick", "secs", "rounds", "json", "data"}:
        parser.error("--production can be combined only with --quick, --secs, --rounds, --json and --data")
    if given.loads and not given.expensive:
        parser.error("--loads requires --expensive")
    others = given.transactions or given.local or given.locks or given.ops or given.only_peers or given.rounds or given.engines != ["raft"]
    if given.expensive and (others or set(given.against) - {"etcd"}):
        parser.error("--expensive can be combined only with --loads, --against etcd, --baseline, --quick, --secs, --json and --data")
    if given.workloads and not given.transactions:
        parser.error("--workloads requires --transactions")
    if given.data is not None and not given.data.is_dir():
        parser.error(f"--data must be an existing directory, got {given.data}")
    if given.locks and given.ops:
        parser.error("--locks cannot be combined with --ops; it is short for --ops write,lock,handover,held-handover,task-handover")
    if given.locks:
        ops = ["write", *LOCK_OPS]
    else:
        ops = given.ops if given.ops is not None else ([] if given.state or given.soak else list(OPS))
    quick: bool = given.quick
    rounds = given.rounds or (2 if quick else 5)
    durations = Durations(
        warm=0.5 if quick else 2.0,
        measured=given.secs or (2.0 if quick or given.expensive else 10.0),
        kill_at=2.0 if quick else KILL_AT_S,
        failover=8.0 if quick else FAILOVER_S,
    )
    return Options(
        against=given.against,
        engines=[] if given.only_peers else list(dict.fromkeys(["raft", *given.engines])),
        baseline=given.baseline,
        etcd_api=given.etcd_api,
        clients=given.clients,
        ops=ops,
        in_flight=given.in_flight,
        watches=given.watches,
        rounds=rounds,
        trials=given.trials or rounds,
        durations=durations,
        warm_up_s=2.0 if quick else 8.0,
        spread_reads=given.spread_reads,
        state=given.state,
        state_keys=given.state_keys,
        soak_s=given.soak,
        transactions=given.transactions,
        workloads=given.workloads or list(WORKLOADS),
        local=given.local,
        expensive=given.expensive,
        production=given.production,
        loads=given.loads.split(",") if given.loads else [],
        load_scale=0.05 if quick else 1.0,
        json=given.json,
        data=given.data,
        install_peers=given.install_peers,
    )
