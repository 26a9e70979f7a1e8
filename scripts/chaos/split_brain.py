"""Shows a split brain: log shipping without consensus loses acknowledged writes, and the checker detects the loss.

The primary is isolated from its replicas without noticing it. An operator assumes that it is dead and promotes a replica manually. Both
primaries acknowledge writes until the partition heals. The former primary then discards the writes that the new one lacks. Example output:

    PRIMARY                WRITES ACKNOWLEDGED  WRITES LOST
    n1, isolated           1,727                1,727
    n2, promoted manually  1,521                0

With log shipping, this script is a control and is expected to fail. A consensus engine (`--engine raft`, or the cluster of `--compose`)
prevents the split brain: the majority elects a leader, and the isolated one acknowledges nothing.

Exit code: 1 if the checker found lost writes, 0 if it found none, 2 if it could not decide.
"""

import argparse
import asyncio
from itertools import count

from laboratory import Laboratory, run

from quorate import Client, QuorateError, connect
from quorate.cluster.config.settings import UNSAFE
from quorate.protocols.core import ForcePrimary
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.verdict import Verdict
from quorate.testkit.closed_loop import LoadDriver
from quorate.testkit.demo import table

TIMEOUT_S = 5.0


async def split_brain(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    former = await lab.leader()
    async with Client(lab.address(former), only_given=True, timeout=TIMEOUT_S) as there:
        await there.start()
        fault = await lab.injector.begin(parse(f"isolate {former}"), ttl_s=60 + options.seconds)
        promoted, how = await replace_primary(lab, former)
        written: dict[str, dict[str, str]] = {former: {}, promoted: {}}
        async with Client(lab.address(promoted), only_given=True) as here:
            await asyncio.gather(
                write_loop(lab, there, former, written[former], options.seconds),
                write_loop(lab, here, promoted, written[promoted], options.seconds),
            )
        await lab.injector.end(fault)
    await lab.wait_converged()
    rows = []
    async with connect(lab.cluster.endpoints) as client:
        reader = RecordedClient(client, lab.recorder)
        for name, role in ((former, "isolated"), (promoted, how)):
            gone = [
                key for key, value in written[name].items() if (found := await reader.get(key)) is None or found.value.decode() != value
            ]
            rows.append((f"{name}, {role}", f"{len(written[name]):,}", f"{len(gone):,}"))
    table(("PRIMARY", "WRITES ACKNOWLEDGED", "WRITES LOST"), *rows)
    return lab.verdict()


async def replace_primary(lab: Laboratory, former: str) -> tuple[str, str]:
    """Returns the successor of the isolated primary, and how it was chosen."""
    if lab.cluster.engine not in UNSAFE:
        return await lab.leader(other_than=former), "elected"
    promoted = next(name for name in lab.cluster.names if name != former)
    async with connect(lab.cluster.endpoints) as operator:
        await operator.reconfigure(ForcePrimary(promoted), timeout=TIMEOUT_S)
    return promoted, "promoted manually"


async def write_loop(lab: Laboratory, client: Client, side: str, written: dict[str, str], seconds: float) -> None:
    """Writes a sequence of new keys for the given number of seconds, and records the acknowledged writes in `written`."""
    recorded, driver = RecordedClient(client, lab.recorder), LoadDriver(QuorateError, error_pause_s=0)

    async def write(number: int) -> None:
        key = f"{lab.keys}{side}/{number}"
        await recorded.put(key, "kept?")
        written[key] = "kept?"

    await driver.measure([driver.repeat(map(write, count(1)))], seconds)


if __name__ == "__main__":
    run(__doc__, split_brain, faults=["isolate leader"], engine="logship", seconds=3.0)
