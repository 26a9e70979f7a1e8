"""The cost of a lock does not grow with its waiters: in memory, and on a Quorate node in this process."""

from contextlib import AsyncExitStack
from types import SimpleNamespace

import pytest

from quorate import InMemoryBackend, connect
from quorate.primitives.backends.keys.backend import backend_of
from tests.contracts.backends import name
from tests.contracts.scaling import KeyScalingContract
from tests.support.cluster.node.single_node import alone, running
from tests.support.primitives.costs import counting_in_memory, counting_on_nodes, meter_of
from tests.support.waiting import PATIENCE_S

__all__ = ["name"]


class TestInMemory(KeyScalingContract):
    @pytest.fixture
    def world(self):
        memory = InMemoryBackend()

        async def backend():
            return memory

        with counting_in_memory() as total:
            yield SimpleNamespace(backend=backend, cost=meter_of(total))


class TestNode(KeyScalingContract):
    @pytest.fixture
    async def world(self, tmp_path):
        with counting_on_nodes() as total:
            async with running(config := alone(tmp_path)), AsyncExitStack() as clients:

                async def backend():
                    made = backend_of(await clients.enter_async_context(connect(config.client_address, timeout=PATIENCE_S)))
                    # A long hold costs two more requests, and on a busy machine only the large crowd would hold for that long.
                    made.settled_ms = int(PATIENCE_S * 1000)
                    return made

                yield SimpleNamespace(backend=backend, cost=meter_of(total))
