"""Compares queues, sagas, transactions, limits, watches and commands with what a Python user would pick instead.

`--loads` takes groups or beginnings of case names, such as queue,saga/wake. The groups are transfer, threads, at, mariadb, outbox, django,
saga, queue, limit, keys and cli. The two sides of a case take turns in one process, after a round that warms them up. Every server syncs
each write. PostgreSQL, MariaDB and Redis are single servers, and etcd has three members.

The other libraries are installed from PyPI into an environment of their own.
"""

import json
import os
import subprocess
from functools import cache
from pathlib import Path

from benchmarks.checkouts import ROOT
from benchmarks.peers import FEATURE_LIBRARIES, check_server, python_with
from benchmarks.peers.etcd import Etcd
from benchmarks.processes import BenchError
from benchmarks.results import Results
from benchmarks.run import Run
from benchmarks.workloads import FEATURE_GROUPS
from quorate.testkit.databases.lock_servers import RedisServer
from quorate.testkit.databases.servers import MariaDB, PostgreSQL, running

SCRIPTS = Path(__file__).parents[2]


def start(run: Run, kind: str) -> dict[str, str]:
    """Starts a server for the rest of the run, and returns its field of `Servers`."""
    if kind == "etcd":
        check_server("etcd")
        (members := Etcd(run.children, run.data / "etcd")).start()
        return {"etcd": ",".join(members.endpoints)}
    kinds = {"postgresql": PostgreSQL, "mariadb": MariaDB, "redis": RedisServer}
    server = run.stack.enter_context(running(kinds[kind], inside=run.data, is_synced=True))
    if kind == "redis":
        return {"redis": f"redis://{server.url('', '')}"}
    return {"sql": server.url("", "psycopg" if kind == "postgresql" else "pymysql")}


def measure(run: Run) -> None:
    prefixes = run.options.loads or list(FEATURE_GROUPS)
    groups = dict.fromkeys(prefix.partition("/")[0] for prefix in prefixes)
    if unknown := groups.keys() - FEATURE_GROUPS.keys():
        raise BenchError(f"--loads must begin with one of {', '.join(FEATURE_GROUPS)}, got {min(unknown)!r}")
    python = python_with((*FEATURE_LIBRARIES, "--editable", f"{ROOT}[django,redis]"))
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "ETCD", "DBOS"))}
    cluster, started = run.cluster(), cache(lambda kind: start(run, kind))
    for group in groups:
        servers = {"cluster": cluster.endpoints} | started(FEATURE_GROUPS[group][1])
        command = [python, "-m", "benchmarks.features", group, json.dumps(servers), str(run.options.rounds), *prefixes]
        with subprocess.Popen(command, env=environment | {"PYTHONPATH": str(SCRIPTS)}, stdout=subprocess.PIPE, text=True) as cases:
            for line in cases.stdout or ():
                run.emit(json.loads(line))
        if cases.returncode:
            raise BenchError(f"the group {group} failed; see its output above")
    if len(run.rows) == 1:
        raise BenchError(f"--loads matches no case, got {','.join(prefixes)}")
    run.report.features(Results(run.rows[1:]))
