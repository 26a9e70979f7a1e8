"""Load generator for ZooKeeper that uses the Python client kazoo. Usage: zookeeper_load.py SERVERS. See generator.py for the requests.

kazoo is based on threads, and its asynchronous calls are the fastest way to use it. Each response starts the next request on kazoo's
callback thread. A read consists of a `sync` request followed by a `get` request. Both use the same session, so they are executed in order.
"""

import itertools
import sys
import threading
import time
from time import perf_counter

from closed_loop import ERROR_PAUSE_S
from generator import KEY_COUNT, LOCKS_PER_LOOP, VALUE, Cell, key, respond, walk
from kazoo.client import KazooClient

SESSIONS_MAX = 3  # One session per server. Eight sessions were no faster and used more interpreter time.
FILLERS = 64
KEYS = [f"/bench/{key(number)}" for number in range(KEY_COUNT)]


class Loop:
    """A closed loop that is driven by callbacks and has one request in flight at a time."""

    def __init__(self, cell: Cell, client: KazooClient, writes: bool) -> None:
        self._cell = cell
        self._client = client
        self._writes = writes
        self._numbers = itertools.cycle(walk())
        self._begin = 0.0
        self._spans: list[tuple[float, float]] = []
        cell.recorded.append(self._spans)
        self.finished = threading.Event()

    def next(self) -> None:
        if self._cell.stopping.is_set():
            self.finished.set()
            return
        path = KEYS[next(self._numbers)]
        self._begin = perf_counter()
        if self._writes:
            self._client.set_async(path, VALUE).rawlink(self._done)
        else:
            self._client.sync_async(path)
            self._client.get_async(path).rawlink(self._done)

    def _done(self, result: object) -> None:
        if result.successful():  # type: ignore[attr-defined]
            self._spans.append((self._begin, perf_counter()))
        else:
            self._cell.count_error(result.exception)  # type: ignore[attr-defined]
            time.sleep(ERROR_PAUSE_S)
        self.next()


def measure_threads(cell: Cell, warm_s: float, measured_s: float) -> None:
    """Times the warm-up and the measured period for loops that run in threads, and then tells the loops to stop."""
    time.sleep(warm_s)
    cell.begin_measuring()
    time.sleep(measured_s)
    cell.end_measuring()
    cell.stopping.set()


def measure(servers: list[str], op: str, in_flight: int, warm_s: float, measured_s: float) -> None:
    clients = [KazooClient(servers[i % len(servers)]) for i in range(min(in_flight, SESSIONS_MAX))]
    for client in clients:
        client.start(timeout=30)
    cell = Cell()
    loops = [Loop(cell, clients[i % len(clients)], op == "write") for i in range(in_flight)]
    for each in loops:
        each.next()
    measure_threads(cell, warm_s, measured_s)
    for each in loops:
        each.finished.wait(30)
    for client in clients:
        client.stop()
        client.close()
    cell.report()


def measure_locks(servers: list[str], op: str, in_flight: int, warm_s: float, measured_s: float) -> None:
    """Measures locks with one thread per loop, because kazoo's Lock blocks its thread."""
    clients = [KazooClient(servers[i % len(servers)]) for i in range(min(in_flight, SESSIONS_MAX))]
    for client in clients:
        client.start(timeout=30)
    cell, released = Cell(), [perf_counter()]
    cell.recorded.append(spans := [])

    def take_own(client: KazooClient, loop: int) -> None:
        for number in itertools.cycle(range(LOCKS_PER_LOOP)):
            if cell.stopping.is_set():
                return
            begin = perf_counter()
            with client.Lock(f"/lock/{loop}-{number}"):
                pass
            spans.append((begin, perf_counter()))

    def hand_over(client: KazooClient, _: int) -> None:
        while not cell.stopping.is_set():
            with client.Lock("/lock/one"):
                spans.append((released[0], perf_counter()))
                released[0] = perf_counter()

    work = take_own if op == "lock" else hand_over
    threads = [threading.Thread(target=work, args=(clients[i % len(clients)], i), daemon=True) for i in range(in_flight)]
    for thread in threads:
        thread.start()
    measure_threads(cell, warm_s, measured_s)
    for thread in threads:
        thread.join(30)
    for client in clients:
        client.stop()
        client.close()
    cell.report()


def fill(servers: list[str]) -> None:
    client = KazooClient(servers[0])
    client.start(timeout=30)
    client.ensure_path("/bench")
    for first in range(0, KEY_COUNT, FILLERS):
        made = [client.create_async(path, VALUE) for path in KEYS[first : first + FILLERS]]
        for each in made:
            each.wait(30)
    client.stop()
    client.close()
    respond(filled=KEY_COUNT)


def main() -> None:
    servers = sys.argv[1].split(",")
    for line in sys.stdin:
        match line.split():
            case ["fill"]:
                fill(servers)
            case [("write" | "read") as op, in_flight, warm_s, measured_s]:
                measure(servers, op, int(in_flight), float(warm_s), float(measured_s))
            case [("lock" | "handover") as op, in_flight, warm_s, measured_s]:
                measure_locks(servers, op, int(in_flight), float(warm_s), float(measured_s))
            case _:
                raise SystemExit(f"the load generator does not recognize the request {line!r:.80}")


if __name__ == "__main__":
    main()
