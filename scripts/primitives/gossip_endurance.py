"""Thirty real processes gossip on one machine for ten minutes: does any of them take another for dead? Then one is killed with kill -9.

    python scripts/primitives/gossip_endurance.py [--processes 30] [--minutes 10]

Exit code: 0 if nobody was taken for dead but the one that was killed, and all others learned of that one; else 1.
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
"""Until all see all: thirty interpreters start at once."""
DEATH_S = 60.0
"""Until all know of the one that was killed."""

MEMBER = """
import asyncio, json, sys, time
from quorate import Gossip, Joined

def say(**what):
    print(json.dumps(what), flush=True)

async def main(name, count, *join):
    async with Gossip(name, listen="127.0.0.1:0", join=join) as gossip:
        say(address=gossip.address)
        async for event in gossip.events():
            say(event=type(event).__name__, peer=event.peer.name, at_s=time.monotonic(), suspicions=gossip.suspicions_count)
            if isinstance(event, Joined) and len(gossip.members) == int(count):
                say(sees_all=True)

asyncio.run(main(*sys.argv[1:]))
"""


class Member:
    """One process, and what it says."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.address = ""
        self.sees_all = asyncio.Event()
        self.deaths: dict[str, float] = {}
        """By whom it took for dead: when."""
        self.has_seen_a_death = asyncio.Event()
        self.suspicions = 0
        self.process: Process | None = None

    async def start(self, count: int, *join: str) -> None:
        self.process = await asyncio.create_subprocess_exec(sys.executable, "-c", MEMBER, self.name, str(count), *join, stdout=PIPE)
        assert self.process.stdout is not None
        self.address = json.loads(await self.process.stdout.readline())["address"]

    async def listen(self) -> None:
        assert self.process is not None and self.process.stdout is not None
        async for line in self.process.stdout:
            said = json.loads(line)
            if "sees_all" in said:
                self.sees_all.set()
                continue
            self.suspicions = said["suspicions"]
            if said["event"] in ("PeerDied", "PeerLeft"):
                self.deaths[said["peer"]] = said["at_s"]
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
        print(f"{count} processes see each other; {minutes:g} minutes begin", flush=True)
        await asyncio.sleep(minutes * 60)
        wrong = sorted({name for member in members for name in member.deaths})
        print(f"taken for dead: {', '.join(wrong) or 'nobody'}", flush=True)
        victim, others = members[-1], members[:-1]
        killed_s = time.monotonic()
        assert victim.process is not None
        victim.process.kill()
        with suppress(TimeoutError):
            async with asyncio.timeout(DEATH_S):
                await asyncio.gather(*(member.has_seen_a_death.wait() for member in others))
        took_s = sorted(member.deaths[victim.name] - killed_s for member in others if victim.name in member.deaths)
        when = f", after {took_s[0]:.1f} to {took_s[-1]:.1f} s" if took_s else ""
        print(f"{victim.name} was killed: {len(took_s)} of {len(others)} others know{when}")
        print(f"suspicions at one process, that one's too: {max(member.suspicions for member in others)} at most")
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
    print(f"each process used {busy:.1%} of one core, its start included")
    sys.exit(0 if is_stable else 1)


if __name__ == "__main__":
    main()
