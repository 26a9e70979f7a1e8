"""Lists the manual pages whose examples are tested, and runs the Python examples of a page."""

import ast
import inspect
import io
import re
import types
from contextlib import redirect_stdout

SESSIONS = (
    "docs/balancing.md",
    "docs/breakers.md",
    "docs/client.md",
    "docs/coordination.md",
    "docs/discovery.md",
    "docs/elections.md",
    "docs/groups.md",
    "docs/hashing.md",
    "docs/limits.md",
    "docs/locks.md",
    "docs/queues.md",
    "docs/chaos.md",
    "docs/chaos-report.md",
    "docs/proxy.md",
)
COMMANDS = ("docs/errors.md",)
"""Pages whose commands ask a cluster that runs."""
PRINTED = re.compile(r"^\s*print\(.*\)  # (.*)$", re.MULTILINE)
ELSEWHERE = re.compile(r"\b(Redis|ZooKeeper)Place\(")
"""In examples that need a server of somebody else: test_locks has one."""


async def run(code: str, names: dict[str, object]) -> str:
    """What the code prints; it may await at its top level, as in `python -m asyncio`."""
    printed = io.StringIO()
    compiled = compile(code, "the page", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    with redirect_stdout(printed):
        result = types.FunctionType(compiled, names)()
        if inspect.isawaitable(result):
            await result
    return printed.getvalue()


EMBEDDED = tuple(f"docs/transactions{mode}.md" for mode in ("", "-at", "-tcc", "-saga", "-messages", "-outbox", "-databases"))
"""Their programs need no server."""
ON_A_CLUSTER = ("docs/transactions-xa.md", "docs/transactions-keys.md")
SERVICES = "docs/transactions-services.md"
PROGRAMS = (*EMBEDDED, *ON_A_CLUSTER, SERVICES)
