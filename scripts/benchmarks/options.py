"""The command line of scripts/bench. Each workload accepts the options that workloads/__init__.py lists for it."""

import argparse
import ast
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path

from benchmarks.checkouts import checkout_path
from benchmarks.cluster import Durations
from benchmarks.workloads import DBOS_WORKLOADS, FURTHER_SITUATIONS, OPS, SITUATIONS, TRANSACTIONS, WORKLOADS
from quorate.protocols.engines import ENGINES

LOCK_OPS = ("lock", "handover", "held-handover", "task-handover")
IN_FLIGHT_MAX, WATCHES_MAX = 4096, 50_000
QUICK = {"rounds": 2, "secs": 2.0}
COMMON = {"data": None, "install_peers": False}
EXAMPLES = """\
examples:
  scripts/bench --quick                          measure only Quorate; takes three minutes
  scripts/bench --against etcd,zookeeper         run the full comparison; takes an hour
  scripts/bench --quick --baseline ../baseline   compare this checkout with another one
  scripts/bench transactions --help              show the method and the options of a workload
  scripts/bench page                             repeat the benchmarks page, which has an example of each workload

exit codes: 0 success, 1 a measurement failed or an acknowledged write was lost, 2 usage error"""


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
    if not 0 < value < math.inf:
        raise argparse.ArgumentTypeError(f"must be positive, got {text}")
    return value


def _count(text: str) -> int:
    value = int(text)
    if value < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {text}")
    return value


def _parser(workload: str) -> argparse.ArgumentParser:
    """Returns a parser for all options, whose help shows those of one workload."""
    defaults = COMMON | WORKLOADS[workload][1]
    parser = argparse.ArgumentParser(
        prog="scripts/bench",
        description=ast.get_docstring(ast.parse((Path(__file__).parent / "workloads" / f"{workload}.py").read_text("utf-8"))),
        epilog="\n".join(["workloads:", *(f"  {name:14}{summary}" for name, (summary, _) in WORKLOADS.items()), "", EXAMPLES]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
        add_help=False,
    )

    def add(flags: str, text: str, parse: Callable[[str], object] | None = None, metavar: str = "N") -> None:
        action = parser.add_argument(*flags.split(), **{"type": parse, "metavar": metavar} if parse else {"action": "store_true"})
        if default := defaults.get(action.dest):
            text += f" (default: {','.join(map(str, default)) if metavar == 'LIST' else default})"
        action.help, action.default = text if action.dest in defaults else argparse.SUPPRESS, None

    def choose(flag: str, text: str, *known: str) -> None:
        add(flag, f"{text}: {', '.join(known)}", names(known), "LIST")

    parser.add_argument("workload", nargs="?", choices=WORKLOADS, default="requests", metavar="WORKLOAD", help="see the list below")
    parser.add_argument("-h", "--help", action="store_true", help="describe the workload and its options")
    choose("--against", "other systems to compare with", "etcd", "zookeeper", "redis")
    choose("--engines", "engines to measure in addition to Raft", *ENGINES)
    choose("--clients", "the clients of the other systems", "native", "python")
    choose("--ops", "operations to measure", *OPS, *LOCK_OPS)
    choose("--workloads", "variants to measure, of which the last two install DBOS from PyPI", *TRANSACTIONS, *DBOS_WORKLOADS)
    choose("--situations", "network situations to try", *SITUATIONS, *FURTHER_SITUATIONS)
    add("--tls", "run Quorate with TLS and users, except in idle-watch")
    add("--logs", "keep the logs of each trial in this directory", Path, "DIR")
    add("--baseline", "another checkout to compare with", checkout_path, "DIR")
    add("--compiled", "measure the compiled build; add --baseline . to compare it with the interpreted one")
    add("--etcd-api", "also measure Quorate's etcd port, with the Go client that measures etcd")
    add("--only-peers", "measure only the systems given with --against and --etcd-api")
    add("--locks", "measure writes and all lock operations; skips clients that do not support locks")
    add("--spread-reads", "send Quorate's reads to all nodes in turn instead of to the leader")
    add("--in-flight", "requests in flight", _counts, "LIST")
    add("--watches", "numbers of watches for the operation watch", partial(_counts, count_max=WATCHES_MAX), "LIST")
    add("--secs", "seconds for each measurement", _positive)
    add("--rounds", "number of times to repeat each measurement", _count)
    add("--trials", "number of failovers per system (default: the number of rounds)", _count)
    add("--quick", "shorten the warm-up, and default to at most two rounds of two seconds")
    add("--state", "instead of the default operations, measure memory per key, restarts and snapshots")
    add("--state-keys", "number of keys for --state", _count)
    add("--sustained", "instead of the default operations, count the elections under full load for this long", _positive, "SECS")
    add("--loads", "the names of the loads to run (default: all)", partial(str.split, sep=","), "LIST")
    add("--sections", "run only the sections whose titles contain one of these texts", partial(str.split, sep=","), "LIST")
    add("--count --keys", "number of keys, clients, transactions or messages", _count)
    add("--counts", "numbers of groups, including the default group", _counts, "LIST")
    add("--ttl", "time to live of the leases in seconds", _positive)
    add("--large-mib", "amount of data written in the last phase", _count)
    add("--json", "write the results to this file, one JSON row per line", Path, "FILE")
    add("--data", "an existing directory for the data of all systems (default: a temporary one)", Path, "DIR")
    add("--install-peers", "install etcd, ZooKeeper, Redis, Go and Java from Debian packages and exit")
    return parser


def parse(words: list[str]) -> argparse.Namespace:
    """Parses the command line. On a usage error, prints a message and exits with code 2."""
    words = [word[2:] if word in ("--transactions", "--local", "--expensive", "--production") else word for word in words]
    options = _parser("requests").parse_args(words)
    parser, defaults = _parser(options.workload), COMMON | WORKLOADS[options.workload][1]
    if options.help:
        parser.print_help()
        parser.exit()
    given = {name for name, value in vars(options).items() if value is not None} - {"workload", "help"}
    for name in sorted(given - defaults.keys()):
        parser.error(f"--{name.replace('_', '-')} cannot be combined with the workload {options.workload}")
    _check_combinations(options, parser)
    if options.locks or options.state or options.sustained:
        defaults["ops"] = ["write", *LOCK_OPS] if options.locks else []
    for name in defaults.keys() - given:
        setattr(options, name, min(defaults[name], QUICK[name]) if options.quick and name in QUICK else defaults[name])
    options.engines = [] if options.only_peers else list(dict.fromkeys(["raft", *(options.engines or ())]))
    options.trials = options.trials or options.rounds
    warm, kill_at, failover = (0.5, 2.0, 8.0) if options.quick else (2.0, 4.0, 16.0)
    options.durations = Durations(warm, options.secs, kill_at, failover)
    return options


def _check_combinations(given: argparse.Namespace, parser: argparse.ArgumentParser) -> None:
    if given.only_peers and not (given.against or given.etcd_api):
        parser.error("--only-peers requires --against or --etcd-api")
    if given.only_peers and (given.state or given.sustained or given.engines or given.baseline):
        parser.error("--only-peers cannot be combined with --state, --sustained, --engines or --baseline")
    if given.workload != "requests" and given.against not in (None, ["etcd"]):
        parser.error(f"--against must be etcd for the workload {given.workload}, got {','.join(given.against)}")
    if given.data is not None and not given.data.is_dir():
        parser.error(f"--data must be an existing directory, got {given.data}")
    if given.locks and given.ops:
        parser.error("--locks cannot be combined with --ops; it is short for --ops write,lock,handover,held-handover,task-handover")
