"""The ways to interfere with the faults of a live cluster, and the checks that every kind of target must pass.

`ours` and `theirs` are two objects for one cluster, as two programs would have.
"""

import asyncio
from collections.abc import Callable

from quorate.cluster.targets import Target
from quorate.testkit.chaos import FaultInjector, parse
from tests.support.waiting import until

TTL_S = 600
ENDED_EARLY = [
    ("isolate n2", "heal"),
    ("isolate n2", "delay 1ms"),
    ("isolate n2", "restart the proxy"),
    ("kill n2", "start"),
    ("stop n2", "heal"),
    ("pause n2", "resume"),
    ("pause n2", "restart"),
    ("clock n2 +1s", "heal"),
    ("clock n2 +1s", "restart"),
    ("slow-disk n2 1ms", "slow-disk n2 2ms"),
    ("full-disk n2", "heal"),
    ("learner n2", "heal"),
]
FOREIGN = [
    ("isolate n2", "cut on the links between n2 and the other nodes"),
    ("kill n2", "n2 was killed or stopped"),
    ("kill n2 --lose-unsynced", "n2 was killed or stopped"),
    ("stop n2", "n2 was killed or stopped"),
    ("pause n2", "n2 was paused"),
    ("clock n2 +1s", "the clock of n2 is 1 s ahead"),
    ("slow-disk n2 1ms", "the disk of n2 delays every fsync by 1 ms"),
    ("learner n2", "learner n2"),
]
LEGITIMATE = [
    ("clock n2 +1s", "kill n2 --torn-tail"),
    ("slow-disk n2 1ms", "restart n2"),
    ("slow-disk n2 1ms", "full-disk n2"),
    ("clock n2 +1s", "pause n2"),
    ("pause n2", "kill n2"),
    ("isolate n2", "drop 1%"),
]


async def check_early_end(ours: Target, theirs: Target, text: str, action: str, restart_proxy: Callable[[], object]) -> None:
    reports: list[str] = []
    async with FaultInjector(ours) as injector, injector.watching(reports.append), FaultInjector(theirs) as other:
        injection = await injector.begin(parse(text), ttl_s=TTL_S)
        match action:
            case "heal":
                await other.heal()
            case "start" | "resume" | "restart":
                await asyncio.to_thread(getattr(theirs, action), "n2")
            case "restart the proxy":
                await asyncio.to_thread(restart_proxy)
            case _:
                await other.begin(parse(action), ttl_s=TTL_S)
        await until(lambda: injection.was_cut_short, f"the end of `{text}` is noticed")
        assert (await other.heal()).healed  # A fault cannot be ended until a restarted proxy is listening.
        await injector.end(injection)

    assert 1 == sum(each.startswith(f"`{text}` lasted at most") for each in reports), reports


async def check_foreign(ours: Target, theirs: Target, text: str, description: str) -> None:
    """The foreign fault must be reported, and must survive the healing of the injector's own fault."""
    reports: list[str] = []
    async with FaultInjector(ours) as injector, injector.watching(reports.append), FaultInjector(theirs) as other:
        await injector.begin(parse("clock n1 +1s"), ttl_s=TTL_S)
        async with other.watching(lambda sentence: None):
            foreign = await other.begin(parse(text), ttl_s=TTL_S)
            await until(lambda: f"A foreign fault is active: {description}." in reports, f"`{text}` is noticed")
            healed = await injector.heal(own_only=True)
            assert [f"foreign faults were left in place ({description})"] == healed.problems
            assert (await injector.status()).nodes["n1"].devices.is_healthy
            assert not (await other.end(foreign)).was_cut_short
        assert (await other.heal(own_only=True)).healed


async def check_legitimate(ours: Target, first: str, second: str) -> None:
    reports: list[str] = []
    async with FaultInjector(ours) as injector, injector.watching(reports.append):
        for injection in [await injector.begin(parse(text), ttl_s=TTL_S) for text in (first, second)]:
            await injector.end(injection)
        assert (await injector.heal(own_only=True)).healed

    assert [] == reports
