"""`quorate bench`: runs a small load test to estimate a cluster's performance. Use scripts/bench for comparisons."""

from collections.abc import Awaitable
from itertools import islice
from random import Random
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import (
    ConsistencyOption,
    common_options,
    consistency,
)
from quorate.cli.output import Json
from quorate.errors import QuorateError
from quorate.quantiles import quantile
lazy from quorate.cluster.client import Client
lazy from quorate.testkit.closed_loop import LoadDriver

KINDS = ("put", "get", "mixed")
SECONDS_DEFAULT = 5.0
KEYS_MAX = 10_000_000
VALUE_BYTES_MAX = 3 << 19
IN_FLIGHT_MAX = 4096
OPERATIONS_MAX = 50_000_000
"""The maximum number of operations in a run. It bounds memory use, because the timing of every operation is kept."""
PREFIX = "bench/"
MIXED_WRITES = 0.5
ERRORS_SHOWN = 3


@common_options()
def bench(
    invocation: Invocation,
    kind: Annotated[str, typer.Argument(metavar="put|get|mixed")] = "put",
    ops: Annotated[
        int,
        typer.Option(
            "--ops", "-n", min=0, max=OPERATIONS_MAX, help="Stop after this many operations. With 0, run for the duration given by --secs."
        ),
    ] = 0,
    secs: Annotated[
        float, typer.Option("--secs", "-s", metavar="SECONDS", min=0.1, max=3600, help="The duration of the run, unless --ops is given.")
    ] = SECONDS_DEFAULT,
    in_flight: Annotated[int, typer.Option("--in-flight", "-f", min=1, max=IN_FLIGHT_MAX, help="The number of concurrent requests.")] = 64,
    keys: Annotated[
        int, typer.Option("--keys", min=1, max=KEYS_MAX, help=f"The number of keys to choose from at random, all under {PREFIX}.")
    ] = 10_000,
    size: Annotated[int, typer.Option("--size", metavar="BYTES", min=0, max=VALUE_BYTES_MAX, help="The size of each value.")] = 100,
    level: ConsistencyOption = "linearizable",
) -> None:
    """Run a load test against the cluster, and print the throughput and latencies.

    The test writes keys under `bench/`. It keeps --in-flight requests outstanding, and sends a new request whenever one completes.

    Examples:

    - `quorate bench`
    - `quorate bench get --in-flight 256 --secs 10`
    - `quorate bench put --ops 10000 --json`
    """
    if kind not in KINDS:
        raise UsageError(f"the workload must be one of {', '.join(KINDS)}, got {kind!r}")
    wanted = consistency(level)
    value, rng = b"x" * size, Random(0)

    async def work(client: Client) -> LoadDriver:
        def write() -> Awaitable[object]:
            return client.put(f"{PREFIX}{rng.randrange(keys):08}", value)

        def read() -> Awaitable[object]:
            return client.get(f"{PREFIX}{rng.randrange(keys):08}", consistency=wanted)

        def either() -> Awaitable[object]:
            return write() if rng.random() < MIXED_WRITES else read()

        await write()  # This connects, opens the session and finds the leader before the measurement starts.
        requests = islice(iter({"put": write, "get": read, "mixed": either}[kind], None), ops or OPERATIONS_MAX)
        driver = LoadDriver(QuorateError, error_pause_s=0)
        await driver.measure((driver.repeat(requests) for _ in range(in_flight)), None if ops else secs, drain=True)
        return driver

    driver = invocation.with_client(work, heavy=True)
    latencies_ms = driver.latencies_ms()
    done, seconds = len(latencies_ms), driver.measured_s
    p50, p99, worst = (quantile(latencies_ms or [0.0], fraction) for fraction in (0.5, 0.99, 1.0))
    if invocation.json:
        errors: dict[str, Json] = dict(driver.errors)
        output.document(
            {
                "kind": kind,
                "in_flight": in_flight,
                "operations": done,
                "seconds": round(seconds, 3),
                "ops_per_s": round(done / seconds, 1),
                "p50_ms": round(p50, 3),
                "p99_ms": round(p99, 3),
                "max_ms": round(worst, 3),
                "errors": errors,
            }
        )
    else:
        output.line(f"{done:,} {kind} in {seconds:.1f} s, {in_flight} in flight: {done / seconds:,.0f} per second")
        output.line(f"latency  p50 {p50:.2f} ms   p99 {p99:.2f} ms   max {worst:.1f} ms")
        if driver.errors:
            commonest = ", ".join(f"{code} {count:,}" for code, count in driver.errors.most_common(ERRORS_SHOWN))
            output.error_line(f"{driver.errors.total():,} failed: {commonest}")
    if not done:
        raise ExitWith(Exit.UNAVAILABLE)


def add_to(app: typer.Typer) -> None:
    app.command("bench", rich_help_panel="Cluster")(bench)
