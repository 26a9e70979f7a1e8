"""Runs the ticket shop on this machine until Ctrl-C: three Quorate nodes, Redis, gunicorn, a Celery worker and a Quorate worker.

This program stands in for systemd or Kubernetes, so it restarts any process that exits. It is not part of the application.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from quorate.cluster.local import LocalCluster

HERE = Path(__file__).resolve().parent
RESTART_S = 2.0
"""The interval at which processes that have exited are restarted."""
STOP_S = 15.0
"""How long a process may take to stop before it is killed."""


def commands(data: Path, port: int) -> dict[str, list[str]]:
    python = [sys.executable, "-m"]
    return {
        "redis": ["redis-server", "--port", "0", "--unixsocket", f"{data}/redis.sock", "--dir", str(data), "--appendonly", "yes"],
        "web": [*python, "gunicorn", "--preload", "--workers=3", "--threads=4", f"--bind=127.0.0.1:{port}", "boxoffice.wsgi"],
        "celery": [*python, "celery", "--app=boxoffice", "worker", "--pool=prefork", "--concurrency=2", "--loglevel=info"],
        "worker": [*python, "django", "quorate_worker"],
    }


def start(name: str, command: list[str], data: Path) -> subprocess.Popen[bytes]:
    with (data / f"{name}.log").open("ab") as log:  # A session of its own keeps the terminal's Ctrl-C from reaching the process.
        process = subprocess.Popen(command, cwd=HERE, stdout=log, stderr=log, start_new_session=True)
    (data / f"{name}.pid").write_text(f"{process.pid}\n")
    return process


def stop(process: subprocess.Popen[bytes]) -> None:
    process.terminate()
    try:
        process.wait(STOP_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)


def supervise(cluster: LocalCluster, data: Path, port: int) -> None:
    programs, running, signals = commands(data, port), {}, []
    for number in signal.SIGINT, signal.SIGTERM:  # A KeyboardInterrupt within `start` or `stop` would leave a process running.
        signal.signal(number, lambda number, _: signals.append(number))
    try:
        for name, command in programs.items():
            running[name] = start(name, command, data)
        print(f"The shop is starting at http://127.0.0.1:{port}/. Its logs and data are in {data}. Press Ctrl-C to stop it.", flush=True)
        while not signals:
            for name in cluster.start():
                print(f"Restarted node {name}.", flush=True)
            for name, process in running.items():
                if process.poll() is not None:
                    running[name] = start(name, programs[name], data)
                    print(f"Restarted {name}; see {data / name}.log.", flush=True)
            time.sleep(RESTART_S)
    finally:
        for process in reversed(running.values()):
            stop(process)


def main() -> None:
    parser = argparse.ArgumentParser(prog="run", description=__doc__.partition("\n")[0], epilog="example: run --port 8080")
    parser.add_argument("--port", type=int, default=8000, help="the port of the web server (default: 8000)")
    parser.add_argument("--data", type=Path, default=HERE / ".quorate", help="the directory for logs and data (default: .quorate here)")
    options = parser.parse_args()
    if shutil.which("redis-server") is None:
        sys.exit("Celery needs Redis as its broker. Install it with `apt-get install redis-server` or `brew install redis`.")
    data = options.data.resolve()
    data.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (LocalCluster.open if (data / "cluster").exists() else LocalCluster.create)(data / "cluster") as cluster:
        cluster.start()
        os.environ.update(DJANGO_SETTINGS_MODULE="boxoffice.settings", BOXOFFICE_DATA=str(data), QUORATE_ENDPOINTS=cluster.endpoints)
        subprocess.run([sys.executable, "-m", "django", "migrate", "--verbosity=0"], cwd=HERE, check=True)
        cluster.wait_ready()
        supervise(cluster, data, options.port)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
    print("Stopped.")
