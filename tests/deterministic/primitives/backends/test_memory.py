"""Closing an `InMemoryBackend`. The contract suites cover its primitives."""

import asyncio

import pytest

from quorate import Busy, InMemoryBackend, Lock


async def test_a_closed_backend_leaves_no_task_and_can_be_used_again() -> None:
    backend, before = InMemoryBackend(), asyncio.all_tasks()
    for _ in range(2):
        grant = await Lock("x", on=backend, timeout=0).acquire()
        with pytest.raises(Busy):
            await asyncio.create_task(Lock("x", on=backend, ttl=3, timeout=0.1).acquire())
        await backend.close()

        assert before == asyncio.all_tasks()
        assert "was closed" in grant.loss().message
