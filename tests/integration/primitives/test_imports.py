"""What works without a cluster imports nothing of it: a fresh process shows what is loaded."""

import subprocess
import sys

import pytest

HEAVY = ("aiohttp", "msgpack", "prometheus_client", "pydantic", "quorate.cluster.client", "structlog", "uvloop")


@pytest.mark.parametrize(
    "names",
    [
        "Ketama, Maglev, Rendezvous, Ring, jump",
        "Balancer",
        "Breaker, Bulkhead, Guard, Throttle, retry",
        "ConcurrencyLimiter, Limiter, RateLimit",
    ],
)
def test_local_primitives_import_no_client(names):
    code = f"import sys; from quorate import {names}; print(*[name for name in {HEAVY} if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)

    assert "" == done.stdout.strip()
