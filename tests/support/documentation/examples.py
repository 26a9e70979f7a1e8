"""Lists the manual pages whose examples are tested, and runs the Python examples of a page."""

import ast
import inspect
import io
import re
import types
from contextlib import redirect_stdout

SESSIONS = (
    "docs/guides/load-balancing.md",
    "docs/guides/circuit-breakers.md",
    "docs/guides/concurrency-limits.md",
    "docs/guides/decorators.md",
    "docs/guides/key-value.md",
    "docs/guides/latches-barriers-counters.md",
    "docs/guides/once-per-period.md",
    "docs/guides/service-discovery.md",
    "docs/guides/leader-election.md",
    "docs/operations/groups.md",
    "docs/guides/consistent-hashing.md",
    "docs/guides/rate-limiting.md",
    "docs/guides/locks.md",
    "docs/guides/work-queues.md",
    "docs/testing/fault-injection.md",
    "docs/reference/chaos-record.md",
    "docs/testing/fault-proxy.md",
)
COMMANDS = ("docs/reference/errors.md",)
"""Pages whose commands need a running cluster."""
PRINTED = re.compile(r"^\s*print\(.*\)  # (.*)$", re.MULTILINE)
ELSEWHERE = re.compile(r"\b(Redis|ZooKeeper)Backend\(")
"""Marks examples that need a third-party server, which test_locks provides."""


async def run(code: str, names: dict[str, object]) -> str:
    """Runs the code and returns its output. The code may await at its top level, as in `python -m asyncio`."""
    printed = io.StringIO()
    compiled = compile(code, "the page", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    with redirect_stdout(printed):
        result = types.FunctionType(compiled, names)()
        if inspect.isawaitable(result):
            await result
    return printed.getvalue()


EMBEDDED = (
    *(f"docs/guides/transactions/{name}.md" for name in ("overview", "at", "tcc", "saga", "messages", "outbox", "databases", "scopes")),
    "docs/guides/transactions/durable-sagas.md",
)
"""Pages whose programs need no server."""
XA, TCC, COMMAND_LINE = (f"docs/guides/transactions/{name}.md" for name in ("xa", "tcc", "command-line"))
ON_A_CLUSTER = (
    COMMAND_LINE,
    "docs/guides/transactions/keys.md",
    "docs/guides/sync.md",
    "docs/guides/transactions/sync.md",
)
SERVICES = "docs/guides/transactions/across-services.md", "docs/guides/transactions/saga-services.md"
FLASK, FASTAPI = "docs/guides/frameworks/flask.md", "docs/guides/frameworks/fastapi.md"
CELERY, TICKET_SHOP = "docs/guides/frameworks/celery.md", "examples/tickets/README.md"
PROGRAMS = (*EMBEDDED, *ON_A_CLUSTER, XA, *SERVICES, FLASK, FASTAPI, CELERY, TICKET_SHOP)
