"""An application for `quorate worker`, with a coordinator of each API. Its steps leave files in the working directory."""

import os
from pathlib import Path

from quorate import transactions
from quorate.sync.transactions import Coordinator
from tests.support.waiting import until, wait_until

if "SLOW_IMPORT" in os.environ:
    Path("importing").touch()
    wait_until(lambda: False)

ENDPOINTS = os.environ.get("ENDPOINTS")
blocking, aio = Coordinator(ENDPOINTS, service="shop"), transactions.Coordinator(ENDPOINTS, service="shop")


def begin(name: str) -> Path:
    """Records a step, and returns the file that lets it end."""
    with Path("steps").open("a") as steps:
        print(name, file=steps)
    return Path(f"end {name}")


@blocking.action
def step(name: str) -> None:
    wait_until(begin(name).exists)


@blocking.saga("order", version=1)
def order(saga) -> None:
    saga.commit()
    step("first")
    step("second")


@aio.action
async def async_step(name: str) -> None:
    await until(begin(name).exists)


@aio.saga("order", version=1)
async def async_order(saga) -> None:
    await saga.commit()
    await async_step("first")
    await async_step("second")


def note_stopping(coordinator: transactions.Coordinator) -> None:
    stop = coordinator._sagas.stop

    async def noting() -> None:
        Path("stopping").touch()  # noqa: ASYNC240
        await stop()

    coordinator._sagas.stop = noting


note_stopping(aio)
note_stopping(blocking._lifetime.coordinator)
