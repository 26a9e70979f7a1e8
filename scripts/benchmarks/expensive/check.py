"""Checks that expensive requests cause no long step in a node, stay within its memory, and leave another client served.

    PYTHONPATH=scripts python -m benchmarks.expensive.check --seed 7 --loads ranges,deletions

Each load runs against a new node on each port. The exit code is 1 if any of them breaks a bound.

A load fails if:

- One step of the event loop executes more than 500,000 lines of Python, which stand for 50 ms. The node's time slices are measured in
  lines too, so the speed of the machine does not matter. The failure shows the most frequent stack of that step.
- The node's peak resident memory exceeds the memory for which it has sized its quota.
- A request of a light client fails, or an expensive request fails for another reason than overload.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path

import uvloop

from benchmarks.checkouts import ROOT, Checkout, checkout_path
from benchmarks.expensive.loads import LOADS, prepare
from benchmarks.expensive.ports import DONE, ERRORS, OVERLOADED, PORTS, SERVER_TIMEOUT, TIMEOUT_S, GrpcPort, NativePort, Port, connected
from benchmarks.options import names
from benchmarks.processes import BenchError, Children, LoadGenerator, peak_resident_bytes
from quorate import Credentials
from quorate.cluster.client.access import AccessAdministration
from quorate.cluster.etcd.status import RpcError
from quorate.cluster.local.ports import free_ports
from quorate.cluster.node.capacity.open_files import raise_limit
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.tls import authority
from quorate.cluster.wire.permissions import Verb

STEP_MS_MAX = 50
"""The bound on a step. In counted work, this is 500,000 lines."""
MEMORY_MIB = 1024
"""The memory that docs/operations/capacity.md recommends for a node whose clients approach the limits."""
POLL_S = 0.01


@dataclass
class Result:
    load: str
    port: str
    step_ms: float = 0.0
    peak_mib: int = 0
    overloaded_count: int = 0
    problems: list[str] = field(default_factory=list)


class CountedNode:
    """A one-node cluster in a process that runs counted_node.py."""

    def __init__(self, children: Children, folder: Path, root: Path, memory_mib: int, is_secure: bool, unit: str) -> None:
        peer, self._client, self._etcd = (f"127.0.0.1:{port}" for port in free_ports(3, folder))
        self._memory_mib, self._tls = memory_mib, folder / "tls" if is_secure else None
        settings = {
            "cluster": "counted",
            "node": "n1",
            "data": folder / "data",
            "peer": {"listen": peer},
            "client": {"listen": self._client},
            "members": {"n1": {"number": 1, "peer": peer, "client": self._client}},
            "services": {"etcd": {"listen": self._etcd}},
        }
        if tls := self._tls:
            authority.create(tls, nodes={"n1": ["127.0.0.1"]}, users=["admin", "heavy", "light"])
            settings["tls"] = {"mode": "required", "certificate": tls / "n1.pem", "key": tls / "n1.key", "authority": tls / "authority.pem"}
            settings["access"] = {"mode": "required", "administrators": ["admin"]}
        command = (
            sys.executable,
            "-P",
            Path(__file__).with_name("counted_node.py"),
            json.dumps(settings, default=str),
            memory_mib << 20,
            unit,
        )
        self._log = folder / "log"
        self._process = LoadGenerator(
            children.spawn(command, self._log, piped=True, env=Checkout(root, folder).environment), "n1", self._log
        )

    def _connect(self, kind: type[Port], user: str, stack: AsyncExitStack) -> Port:
        credentials = self._tls and Credentials(authority=self._tls / "authority.pem", certificate=self._tls / f"{user}.pem")
        return kind(self._client if kind is NativePort else self._etcd, stack, credentials)

    async def _command(self, word: str) -> dict:
        return json.loads(await asyncio.to_thread(next, self._process.request(word, timeout_s=TIMEOUT_S)))

    async def set_up(self) -> None:
        """Creates the users, and waits until both ports serve."""
        await self._command("start")
        await self._command("stop")
        async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
            if self._tls:
                access = await AccessAdministration.begin(self._connect(NativePort, "admin", stack).client, timeout=TIMEOUT_S)
                # Users who may access every key would skip some of the checks.
                grants = [Grant(verb, "default", b"0", b"z") for verb in (Verb.READ, Verb.WRITE)]
                await access.change(Change.ALLOW, "users", [*grants, Grant(Verb.WRITE, "_transactions"), Grant(Verb.OPERATE)])
                for user in ("heavy", "light"):
                    await access.change(Change.ADD_USER, user, ["users"])
            port = self._connect(GrpcPort, "light", stack)
            while not port.outcomes[DONE]:
                await port.burst([port.put(b"light", b"")])
                await asyncio.sleep(POLL_S)

    async def check(self, load: str, port: str, seed: int, scale: float) -> Result:
        """Runs one load beside a light client. The memory is the peak since the node started."""
        result = Result(load, port)
        running = asyncio.create_task(self._run(result, seed, scale))
        try:
            while not running.done() and result.peak_mib <= 2 * self._memory_mib:  # The limit protects the machine.
                await asyncio.wait([running], timeout=POLL_S)
                if self._process.child.poll() is not None:
                    raise BenchError(f"the node exited: {self._log.read_text()[-2000:]}")
                result.peak_mib = peak_resident_bytes(self._process.pid) >> 20
            if running.done():
                running.result()
        except (*ERRORS, BenchError) as error:
            result.problems.append(f"the load failed: {error!r}")
        finally:
            running.cancel()
            await asyncio.wait([running])
        if result.peak_mib > self._memory_mib:
            result.problems.append(f"the node held {result.peak_mib} MiB, but has only {self._memory_mib} MiB")
        return result

    async def _run(self, result: Result, seed: int, scale: float) -> None:
        async with AsyncExitStack() as light_stack, AsyncExitStack() as stack:
            light = self._connect(PORTS[result.port], "light", light_stack)
            heavy = self._connect(PORTS[result.port], LOADS[result.load].user, stack)
            for port in (light, heavy):
                await connected(port.revision)
            burst = await prepare(result.load, heavy, seed, scale)
            await self._command("start")
            sending = asyncio.ensure_future(burst())
            stack.push_async_callback(asyncio.gather, sending, return_exceptions=True)
            stack.callback(sending.cancel)
            while not sending.done():
                await _use_lightly(light)
                await asyncio.wait([sending], timeout=POLL_S)
            sending.result()
            await _use_lightly(light)  # The heavy clients are idle now, but the node may still hold their results.
            await stack.aclose()
            await _use_lightly(light)  # Their disconnection is work too.
            longest = await self._command("stop")
        result.step_ms, result.overloaded_count = longest["step_ms"], heavy.outcomes[OVERLOADED]
        if result.step_ms > STEP_MS_MAX:
            result.problems.append(f"a step did {result.step_ms:.0f} ms of work, most often in {longest['stack']}")
        if not heavy.outcomes[DONE] or heavy.outcomes.keys() - {DONE, OVERLOADED}:  # A node may shed part of a load.
            result.problems.append(f"expensive requests failed: {dict(heavy.outcomes.most_common(4))}")


async def _use_lightly(port: Port) -> None:
    try:
        async with asyncio.timeout(TIMEOUT_S / 2):
            requests = [port.get(b"light"), port.put(b"light", b"v")]
            while requests:
                try:
                    await port.send(requests[-1])
                    requests.pop()
                except RpcError as error:
                    if error.message != SERVER_TIMEOUT:  # That timeout is in real time, and counting slows the node down.
                        raise
    except ERRORS as error:
        raise BenchError(f"the light client was not served: {error!r}") from error


@asynccontextmanager
async def counted_node(
    folder: Path, *, root: Path = ROOT, memory_mib: int = MEMORY_MIB, is_secure: bool = False, unit: str = "lines"
) -> AsyncIterator[CountedNode]:
    """Yields a serving node that runs the checkout at `root` and sizes its quota and budgets for `memory_mib`."""
    raise_limit()
    children = Children()
    try:
        node = CountedNode(children, folder, root, memory_mib, is_secure, unit)
        await node.set_up()
        yield node
    finally:
        children.end_all()


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--loads", type=names(tuple(LOADS)), default=list(LOADS), help=f"{', '.join(LOADS)} (default: all)")
    add("--ports", type=names(tuple(PORTS)), default=list(PORTS), help=f"{', '.join(PORTS)} (default: all)")
    add("--seed", type=int, default=0, help="the seed of the requests (default: 0)")
    add("--scale", type=float, default=1.0, help="a factor for the numbers of requests and clients (default: 1)")
    add("--memory-mib", type=int, default=MEMORY_MIB, help=f"the node's memory (default: {MEMORY_MIB})")
    add("--secure", action="store_true", help="use TLS and access control")
    add("--unit", choices=("lines", "cpu"), default="lines", help="count lines of Python (default), or measure CPU time")
    add("--checkout", type=checkout_path, default=ROOT, help="the checkout that the node runs (default: this one)")
    add("--json", action="store_true", help="print one JSON object for each result")
    given, code = parser.parse_args(), 0
    for load, port in ((load, port) for load in given.loads for port in given.ports if port in LOADS[load].ports):
        with tempfile.TemporaryDirectory(prefix="quorate-check.") as folder:
            options = {"root": given.checkout, "memory_mib": given.memory_mib, "is_secure": given.secure, "unit": given.unit}
            async with counted_node(Path(folder), **options) as node:
                result = await node.check(load, port, given.seed, given.scale)
        text = f"{load:18} {port:6} {result.step_ms:6.0f} ms {result.peak_mib:5} MiB {result.overloaded_count:5} overloaded"
        print(json.dumps(asdict(result)) if given.json else "\n    ".join([text, *result.problems]), flush=True)
        code |= bool(result.problems)
    return code


if __name__ == "__main__":
    sys.exit(uvloop.run(main()))
