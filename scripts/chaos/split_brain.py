"""Shows a split brain: log shipping without consensus loses acknowledged writes, and the checker detects the loss.

The primary is isolated from its replicas without noticing it. An operator assumes that it is dead and promotes a replica manually. Both
primaries acknowledge writes until the partition heals. The former primary then discards the writes that the new one lacks. Example output:

    PRIMARY                WRITES ACKNOWLEDGED  WRITES LOST
    n1, isolated           1,727                1,727
    n2, promoted manually  1,521                0

    LOST WRITE  ACKNOWLEDGED BY  AT REVISION  READ AFTER HEALING
    n1/1        n1               1            not found

With log shipping, this script is a control and is expected to fail. A consensus engine (`--engine raft`, or the cluster of `--compose`)
prevents the split brain: the majority elects a leader, and the isolated one acknowledges nothing.

Exit code: 1 if the checker found lost writes, 0 if it found none, 2 if the result is unknown or inconclusive.
"""

import argparse
import asyncio
from itertools import count

from laboratory import LINEARIZABLE, Laboratory, explain, run, table

from quorate import Client, QuorateError, connect
from quorate.cluster.config.settings import UNSAFE
from quorate.protocols.core import ForcePrimary
from quorate.testkit.chaos.faults.vocabulary import parse
from quorate.testkit.checkers.histories.recorded_client import RecordedClient
from quorate.testkit.checkers.verdict import Verdict
from quorate.testkit.closed_loop import LoadDriver
from quorate.text import counted

TIMEOUT_S = 5.0
NAMED_MAX = 5
"""The number of lost writes that are listed for each primary."""


async def split_brain(lab: Laboratory, options: argparse.Namespace) -> Verdict:
    former = await lab.leader()
    explain(
        f"The primary {former} is cut off from the other nodes and is replaced. For {options.seconds:g} s, one client writes new keys to "
        "it, and another to its successor. The partition then heals, and every acknowledged key is read back."
    )
    async with Client(lab.address(former), only_given=True, timeout=TIMEOUT_S) as there:
        await there.start()
        fault = await lab.injector.begin(parse(f"isolate {former}"), ttl_s=60 + options.seconds)
        promoted, how = await replace_primary(lab, former)
        written: dict[str, dict[str, int]] = {former: {}, promoted: {}}
        async with Client(lab.address(promoted), only_given=True) as here:
            await asyncio.gather(
                write_loop(lab, there, former, written[former], options.seconds),
                write_loop(lab, here, promoted, written[promoted], options.seconds),
            )
        await lab.injector.end(fault)
    await lab.wait_converged()
    async with connect(lab.cluster.endpoints) as client:
        reader = RecordedClient(client, lab.recorder)
        lost = {name: [key for key in keys if await reader.get(lab.keys + key) is None] for name, keys in written.items()}
    roles = {former: "isolated", promoted: how}
    rows = [(f"{name}, {role}", f"{len(written[name]):,}", f"{len(lost[name]):,}") for name, role in roles.items()]
    table(("PRIMARY", "WRITES ACKNOWLEDGED", "WRITES LOST"), *rows)
    for name, keys in lost.items():
        if keys:
            name_lost_writes(name, keys, written[name])
    if lost[former] and lab.cluster.engine in UNSAFE:
        explain(
            f"This loss is the point of the demonstration. {former} did not wait for its replicas, and discarded its writes when it "
            "rejoined as a replica. Both primaries also gave out the same revisions. On Raft, nothing is lost."
        )
    if not written[former]:
        explain(f"There was no split brain: {former} acknowledged nothing, because it could not reach a majority.")
    explain(LINEARIZABLE)
    return lab.verdict()


def name_lost_writes(name: str, keys: list[str], revisions: dict[str, int]) -> None:
    rows = [(key, name, f"{revisions[key]:,}", "not found") for key in keys[:NAMED_MAX]]
    table(("LOST WRITE", "ACKNOWLEDGED BY", "AT REVISION", "READ AFTER HEALING"), *rows)
    explain(f"{name} reported success for {counted(len(keys), 'write')}, from {keys[0]} to {keys[-1]}, that no longer exist.")


async def replace_primary(lab: Laboratory, former: str) -> tuple[str, str]:
    """Returns the successor of the isolated primary, and how it was chosen."""
    if lab.cluster.engine not in UNSAFE:
        return await lab.leader(other_than=former), "elected"
    promoted = next(name for name in lab.cluster.names if name != former)
    async with connect(lab.cluster.endpoints) as operator:
        await operator.reconfigure(ForcePrimary(promoted), timeout=TIMEOUT_S)
    return promoted, "promoted manually"


async def write_loop(lab: Laboratory, client: Client, side: str, written: dict[str, int], seconds: float) -> None:
    """Writes a sequence of new keys for the given number of seconds, and records the revision of each acknowledged one in `written`."""
    recorded, driver = RecordedClient(client, lab.recorder), LoadDriver(QuorateError, error_pause_s=0)

    async def write(number: int) -> None:
        key = f"{side}/{number}"
        written[key] = (await recorded.put(lab.keys + key, f"written to {side}")).revision

    await driver.measure([driver.repeat(map(write, count(1)))], seconds)


if __name__ == "__main__":
    run(__doc__, split_brain, faults=["isolate leader"], engine="logship", seconds=3.0)
