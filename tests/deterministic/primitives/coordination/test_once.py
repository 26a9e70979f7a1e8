"""A job runs once per period, whatever the order of the calls, the hosts' clocks and the outcome of earlier runs."""

import asyncio
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from unittest.mock import call

import pytest

from quorate import BadRequest, Busy, InMemoryBackend, Lock, LockLost, ManualClock, OncePerPeriod, Skipped, Unavailable
from quorate.cluster.kv_api.commands import put
from quorate.primitives.backends.keys import job_records
from quorate.primitives.coordination import once
from tests.support.clocks import spin

NOON = "2031-01-01 12:00"


async def succeed() -> None:
    await asyncio.sleep(0)


async def fail() -> None:
    await spin()
    raise ValueError("the job failed")


class Hosts:
    """Hosts that share a backend. Each call says what its host's clock shows, in UTC."""

    def __init__(self) -> None:
        self.backend = InMemoryBackend(clock=ManualClock())
        self.now_ms = 0

    async def sleep(self, _, delay_ms: int) -> None:
        self.now_ms += delay_ms

    def job(self, **options) -> OncePerPeriod:
        return OncePerPeriod(**{"name": "report", "period": "1d", "timezone": "UTC", "on": self.backend} | options)

    async def call(self, time: str = NOON, work=succeed, **options) -> str:
        self.now_ms = round(datetime.fromisoformat(time + "Z").timestamp() * 1000)
        result = await self.job(**options)(work)()
        return result.reason if isinstance(result, Skipped) else "ran"


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> Hosts:
    hosts = Hosts()
    monkeypatch.setattr(once, "now_ms", lambda _: hosts.now_ms)
    monkeypatch.setattr(once, "sleep", hosts.sleep)
    return hosts


BERLIN = {"timezone": "Europe/Berlin"}
SCHEDULES = {
    "jitter": ({}, "01-01 03:20 ran, 01-01 03:21 done, 01-02 03:00 ran"),
    "slow clock first": ({}, "01-01 00:00 ran, 01-01 23:59:55 ran, 01-02 00:00:02 done, 01-03 00:00 ran"),
    "slow clock second": ({}, "01-02 00:00:02 ran, 01-01 23:59:55 done, 01-02 23:59:55 ran"),
    "last minute": ({}, "01-01 23:58:55 ran, 01-01 23:59:05 done, 01-02 23:59 ran"),
    "tolerance": ({"tolerance": "1h"}, "01-01 23:59 ran, 01-02 00:10 done, 01-02 23:59 ran"),
    "minute": ({"period": 60}, "01-01 00:00:57 ran, 01-01 00:01:40 done, 01-01 00:02 ran"),
    "week": ({"period": timedelta(weeks=1)}, "01-06 00:00 ran, 01-12 23:00 done, 01-13 00:00 ran"),
    "month": ({"period": "month"}, "01-01 00:00 ran, 01-31 23:00 done, 01-31 23:59:55 ran, 02-28 12:00 done, 03-01 00:00 ran"),
    "short day": (BERLIN, "03-30 00:30 ran, 03-30 21:59 done, 03-30 22:00 ran"),
    "long day": (BERLIN, "10-25 22:00 ran, 10-26 01:30 done, 10-26 22:59 done, 10-26 23:00 ran"),
    "repeated hour": (BERLIN | {"period": "1h"}, "10-26 00:00 ran, 10-26 01:00 ran, 10-26 01:30 done, 10-26 02:00 ran"),
    "half-hour zone": ({"period": "1h", "timezone": "Asia/Kolkata"}, "01-01 00:30 ran, 01-01 01:10 done, 01-01 01:30 ran"),
}


@pytest.mark.parametrize(("options", "calls"), SCHEDULES.values(), ids=SCHEDULES)
async def test_only_the_first_call_of_each_calendar_period_runs(hosts: Hosts, options: dict, calls: str) -> None:
    expected = dict(call.rsplit(" ", 1) for call in calls.split(", "))

    assert expected == {time: await hosts.call(f"2031-{time}", **options) for time in expected}


@pytest.mark.parametrize(("timeout", "others"), [(0, "busy"), (None, "done")])
async def test_one_of_several_simultaneous_calls_runs(hosts: Hosts, timeout: float | None, others: str) -> None:
    assert ["ran", others, others] == await asyncio.gather(*(hosts.call(work=spin, timeout=timeout) for _ in range(3)))


@pytest.mark.parametrize("year", [1971, 2099])
async def test_a_wrong_clock_neither_blocks_nor_erases_a_period_and_the_record_stays_bounded(hosts: Hosts, year: int) -> None:
    for day in range(10, 20):
        assert ["ran", "ran", "done", "done"] == [await hosts.call(f"{each}-01-{day} 00:00") for each in (2031, year) * 2]

    assert 1 == len((await hosts.backend.store.range(prefix="_quorate/")).items)
    assert once.KEPT_PERIODS_MAX == len((await once.read_runs(hosts.backend._job_records(), None))["report"])


@pytest.mark.parametrize(("at_most_once", "then"), [(False, "ran"), (True, "done")])
async def test_a_failed_run_uses_up_its_period_only_with_at_most_once(hosts: Hosts, at_most_once: bool, then: str) -> None:
    with pytest.raises(ValueError, match="the job failed"):
        await hosts.call(work=fail, at_most_once=at_most_once)

    assert "failed" == (await hosts.job().last_run()).state
    assert then == await hosts.call(at_most_once=at_most_once)
    assert 1 == len((await once.read_runs(hosts.backend._job_records(), "report"))["report"])


@pytest.mark.parametrize(("at_most_once", "then"), [(False, "ran"), (True, "done")])
async def test_an_interrupted_run_uses_up_its_period_only_with_at_most_once(hosts: Hosts, at_most_once: bool, then: str) -> None:
    running = asyncio.create_task(hosts.call(work=asyncio.Event().wait, at_most_once=at_most_once))
    await spin()
    hosts.backend.expire_leases()
    with pytest.raises(LockLost):
        await running

    assert "started" == (await hosts.job().last_run()).state
    assert then == await hosts.call(at_most_once=at_most_once)


async def test_a_waiting_host_takes_over_from_a_failed_run(hosts: Hosts) -> None:
    results = await asyncio.gather(hosts.call(work=fail), hosts.call(timeout=60), hosts.call(timeout=60), return_exceptions=True)

    assert ["ran", "done"] == results[1:]


async def test_a_long_run_neither_overlaps_nor_uses_up_the_next_period(hosts: Hosts) -> None:
    async def outlast() -> None:
        assert "busy" == await hosts.call("2031-01-02 12:00")
        await spin()

    assert ["ran", "ran"] == [await hosts.call(work=outlast), await hosts.call("2031-01-02 12:01")]


async def test_a_call_for_a_finished_period_does_not_need_the_lock(hosts: Hosts) -> None:
    await hosts.call()
    async with Lock("report", on=hosts.backend):
        assert "done" == await hosts.call()


async def test_a_holder_that_has_not_noticed_its_loss_cannot_overwrite_the_record(hosts: Hosts) -> None:
    async def be_replaced() -> None:
        [holder] = (await hosts.backend.store.range(prefix="_quorate/lock/")).items
        await hosts.backend.store.delete(holder.key)
        assert "ran" == await hosts.call("2031-01-02 12:00")

    hosts.backend.settled_ms = 1_000  # As on a cluster, a new holder does not watch for a force-release yet.
    with pytest.raises(LockLost, match="has run, but its success may not have been recorded"):
        await hosts.call(work=be_replaced)

    assert "done" == await hosts.call("2031-01-02 12:00")


async def test_an_outage_during_the_wait_is_an_error_and_not_a_skip(hosts: Hosts, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unavailable(*_: object) -> None:
        raise Unavailable("no leader")

    async with Lock("report", on=hosts.backend):
        waiting = asyncio.create_task(hosts.call(timeout=1))
        await spin()
        monkeypatch.setattr(job_records, "read_range", unavailable)
        hosts.backend.store.timing.advance(1)
        with pytest.raises(Unavailable):
            await waiting


@pytest.mark.parametrize(("is_held", "has_recovered", "expected"), [(False, True, "ran"), (True, True, "busy"), (False, False, "error")])
async def test_a_wait_that_got_no_response_is_no_evidence_of_another_run(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch, is_held: bool, has_recovered: bool, expected: str
) -> None:
    """During a backup, for example, a SQL database can serve reads of the record while it blocks the writes to the lock."""
    acquire = hosts.backend.acquire

    async def blocked(wanted):
        if wanted.timeout:
            raise Busy("timed out after 1 s without a response")
        if not has_recovered:
            raise Unavailable("the database is busy")
        return await acquire(wanted)

    async with Lock("report" if is_held else "other", on=hosts.backend):
        monkeypatch.setattr(hosts.backend, "acquire", blocked)
        [result] = await asyncio.gather(hosts.call(timeout=1), return_exceptions=True)

    assert expected == ("error" if isinstance(result, Unavailable) else result)


async def test_a_malformed_record_is_reported_and_can_be_reset(hosts: Hosts) -> None:
    await hosts.backend.store.transaction([], [put("_quorate/once/report\0", "[1]")])
    with pytest.raises(BadRequest, match="quorate runs report --reset"):
        await hosts.call()

    assert [True, False, None, "ran"] == [
        await hosts.job().reset(),
        await hosts.job().reset(),
        await hosts.job().last_run(),
        await hosts.call(),
    ]


WRONG = {"name": ["", "report/{tenant}", 7], "period": [0, "1M", None], "timezone": ["Europe", 1], "tolerance": ["1d", -1]}
WRONG |= {"at_most_once": ["no"], "ttl": [0], "timeout": [-1]}


@pytest.mark.parametrize("options", [{name: value} for name, values in WRONG.items() for value in values], ids=str)
def test_an_invalid_argument_is_refused_where_it_is_given(hosts: Hosts, options: dict) -> None:
    with pytest.raises(BadRequest, match="must be"):
        hosts.job(**options)


def test_a_plain_function_is_refused(hosts: Hosts) -> None:
    with pytest.raises(BadRequest, match=r"quorate\.sync"):
        hosts.job()(lambda: None)


@pytest.mark.parametrize(("tolerance", "month"), [(None, 2), ("1h", 1)])
async def test_an_early_call_waits_for_its_period_unless_a_tolerance_is_given(hosts: Hosts, tolerance, month) -> None:
    months = []

    async def work() -> None:
        months.append(datetime.fromtimestamp(hosts.now_ms / 1000, UTC).month)

    for time in "2031-01-31 23:59:50", "2031-02-01 00:00:10":
        await hosts.call(time, work, period="month", tolerance=tolerance)
    assert [month] == months


@pytest.mark.parametrize("period", ["61min", "6h", "1d", "1w", "month"])
def test_a_period_that_a_clock_change_can_affect_needs_a_time_zone(period: str) -> None:
    OncePerPeriod("report", period="1h", on=InMemoryBackend())
    with pytest.raises(BadRequest, match="timezone is required"):
        OncePerPeriod("report", period=period, on=InMemoryBackend())


async def invoice(customer: object = "ada", **options: object) -> str:
    await asyncio.sleep(5)
    return "ran"


@pytest.mark.parametrize(
    ("first", "second", "is_repeat"),
    [
        (call("grace"), call(customer="grace"), True),
        (call(), call("ada"), True),
        (call(a=1, b={8, 0}), call(b={0, 8}, a=1), True),
        (call("grace"), call("alan"), False),
        (call(), call("grace"), False),
        (call("grace"), call(), False),
        (call(7), call("7"), False),
        (call(object()), call(object()), False),
    ],
)
async def test_a_call_is_skipped_only_if_it_has_the_arguments_of_the_run(hosts: Hosts, first, second, is_repeat: bool) -> None:
    job = hosts.job()(invoice)

    assert "ran" == await job(*first.args, **first.kwargs)
    with nullcontext() if is_repeat else pytest.raises(BadRequest, match="its own name"):
        assert "done" == (await job(*second.args, **second.kwargs)).reason


async def test_a_concurrent_call_is_skipped_only_if_it_has_the_arguments_of_the_run() -> None:
    job = OncePerPeriod("invoice", period="5000w", timezone="UTC", on=InMemoryBackend())(invoice)
    results = await asyncio.gather(job("grace"), job("grace"), job("alan"), job(), return_exceptions=True)

    assert [str, Skipped, Busy, Busy] == list(map(type, results))


async def test_a_run_that_was_recorded_without_its_arguments_still_uses_up_its_period(hosts: Hosts) -> None:
    record = '[{"called_at": "1970-01-01T00:00:00+00:00", "who": "web-3 (pid 811)", "state": "succeeded"}]'
    async with Lock("report", on=hosts.backend) as grant:
        await hosts.backend._job_records().write("report", record, grant.hold)

    assert "done" == (await hosts.job()(invoice)("grace")).reason
