"""A traced process dies in a transaction. Another compensates it, and consumers of both releases read its message."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.older_release import install_older_release

PROGRAM = """
import asyncio, os, sys
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from quorate.transactions import Coordinator

trace.set_tracer_provider(TracerProvider())
os.environ["QUORATE_SERVICE"] = "shop"
coordinator, undone = Coordinator(sys.argv[1]), asyncio.Event()

def show_trace():
    print(trace.get_current_span().get_span_context().trace_id, flush=True)

@coordinator.action
async def book():
    show_trace()
    os._exit(0)

@book.cancel
async def unbook():
    show_trace()
    undone.set()

async def main():
    async with coordinator:
        if "die" in sys.argv:
            with trace.get_tracer("shop").start_as_current_span("request"):
                await coordinator.send("orders", {"id": 7})
                async with coordinator.begin():
                    await book()
        if "compensate" in sys.argv:
            await undone.wait()
        else:
            async for message in coordinator.messages("orders", group=sys.argv[2]):
                assert {"id": 7} == message.body
                return show_trace()

asyncio.run(main())
"""


@pytest.mark.parametrize("is_node_older", [False, True])
def test_the_stored_context_reaches_other_processes_of_both_releases(tmp_path: Path, is_node_older: bool) -> None:
    older = install_older_release(tmp_path / "older")
    (tmp_path / "shop.py").write_text(PROGRAM)

    def trace_of(role: str, **release: str) -> int:
        command = [sys.executable, "shop.py", cluster.endpoints, role]
        return int(subprocess.check_output(command, cwd=tmp_path, env=os.environ | release, timeout=90))

    with LocalCluster.create(tmp_path / "nodes", nodes=1) as cluster:
        cluster.start(environment=older if is_node_older else None)
        cluster.wait_ready()

        assert 0 != (began := trace_of("die")) == trace_of("compensate")
        assert began == trace_of("billing", **older) == trace_of("shipping")
