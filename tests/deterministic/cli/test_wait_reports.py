"""A client reports one request that stays unanswered, but not a stream of requests that are answered."""

import asyncio
from types import SimpleNamespace

import pytest

from quorate import waits
from quorate.cluster.client.network import Endpoint
from quorate.cluster.client.waits import report_waits


@pytest.mark.parametrize(("answers_per_s", "expected"), [(0, ["waiting for a response from n2 host:1"]), (1, [])])
async def test_only_a_request_that_stays_unanswered_is_reported(answers_per_s, expected):
    connection, lines, tasks = SimpleNamespace(oldest_request_id=1), [], []
    network = SimpleNamespace(
        endpoints=[Endpoint("host", 1, True, "n2", connection)],
        tasks=SimpleNamespace(start=lambda work: tasks.append(asyncio.create_task(work))),
    )

    with waits.reporting(lines.append):
        report_waits(SimpleNamespace(_network=network, _groups={}))
        for _ in range(10):
            await asyncio.sleep(1)  # The clock is virtual.
            connection.oldest_request_id += answers_per_s
        tasks[0].cancel()

    assert expected == lines
