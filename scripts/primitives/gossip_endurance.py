"""Runs 30 gossip processes on one machine for ten minutes to check for false failure detections, and then kills one with SIGKILL.

    python scripts/primitives/gossip_endurance.py [--processes 30] [--minutes 10]

Exit code: 0 if only the killed process was declared dead and all other processes detected its failure, otherwise 1.
"""

import argparse
import asyncio
import json
import resource
import sys
import time
from asyncio.subprocess import PIPE, Process
from contextlib import suppress

START_S = 60.0
"""The timeout for all members to discover each other. It allows for 30 interpreters starting at once."""
DEATH_S = 60.0
"""The timeout for all members to detect the killed process."""

MEMBER = """
import asyncio, json, os, sys, time
from quorate import Gossip, PeerJoined

def say(**what):
    print(json.dumps(what), flush=True)

async def main(name, count, *join):
    asyncio.get_running_loop().add_reader(sys.stdin, os._exit, 0)  # The pipe closes when the parent process ends, even by a signal.
    async with Gossip(name, listen="127.0.0.1:0", join=join) as gossip:
        say(address=gossip.address)
        async for event in gossip.events():
            say(event=type(event).__name__, peer=event.peer.name, at_s=time.monotonic(), suspicions=gossip.suspicions_count)
            if isinstance(event, PeerJoined) and len(gossip.members) == int(count):
                say(sees_all=True)

asyncio.run(main(*sys.argv[1:]))
"""


class Member:
    """One gossip process and the events that it has reported."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = ""
        self.sees_all = asyncio.Event()
        self.deaths: dict[str, float] = {}
        """Maps each peer's name to the time at which this member declared the peer dead."""
        self.has_seen_a_death = asyncio.Event()
        self.suspicions = 0
        self.process: Process | None = None

    async def start(self, count: int, *join: str) -> None:
        command = [sys.executable, "-c", MEMBER, self.name, str(count), *join]
        self.process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
        assert self.process.stdout is not None
        self.address = json.loads(await self.process.stdout.readline())["address"]

    async def listen(self) -> None:
        assert self.process is not None and self.process.stdout is not None
        async for line in self.process.stdout:
            output = json.loads(line)
            if "sees_all" in output:
                self.sees_all.set()
                continue
            self.suspicions = output["suspicions"]
            if output["event"] in ("PeerDied", "PeerLeft"):
                self.deaths[output["peer"]] = output["at_s"]
                self.has_seen_a_death.set()


async def endure(count: int, minutes: float) -> bool:
    members = [Member(f"m{number:02}") for number in range(count)]
    listening: list[asyncio.Task[None]] = []
    try:
        await members[0].start(count)
        await asyncio.gather(*(member.start(count, members[0].address) for member in members[1:]))
        listening = [asyncio.create_task(member.listen()) for member in members]
        async with asyncio.timeout(START_S):
            await asyncio.gather(*(member.sees_all.wait() for member in members))
        print(f"all {count} processes have joined; running for {minutes:g} minutes", flush=True)
        await asyncio.sleep(minutes * 60)
        wrong = sorted({name for member in members for name in member.deaths})
        print(f"wrongly declared dead: {', '.join(wrong) or 'none'}", flush=True)
        victim, others = members[-1], members[:-1]
        killed_s = time.monotonic()
        assert victim.process is not None
        victim.process.kill()
        with suppress(TimeoutError):
            async with asyncio.timeout(DEATH_S):
                await asyncio.gather(*(member.has_seen_a_death.wait() for member in others))
        took_s = sorted(member.deaths[victim.name] - killed_s for member in others if victim.name in member.deaths)
        when = f", after {took_s[0]:.1f} to {took_s[-1]:.1f} s" if took_s else ""
        print(f"{victim.name} was killed: {len(took_s)} of {len(others)} other processes detected it{when}")
        print(f"most suspicions in one process, including those of the killed process: {max(member.suspicions for member in others)}")
        return not wrong and len(took_s) == len(others)
    finally:
        for member in members:
            if member.process is not None and member.process.returncode is None:
                member.process.kill()
                await member.process.wait()
        await asyncio.gather(*listening)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--processes", type=int, default=30)
    parser.add_argument("--minutes", type=float, default=10)
    options = parser.parse_args()
    began_s = time.monotonic()
    is_stable = asyncio.run(endure(options.processes, options.minutes))
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    busy = (used.ru_utime + used.ru_stime) / (time.monotonic() - began_s) / options.processes
    print(f"each process used {busy:.1%} of one core, including startup")
    sys.exit(0 if is_stable else 1)


if __name__ == "__main__":
    main()
