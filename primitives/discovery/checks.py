"""Whether an instance works, as it says itself."""

import asyncio
from collections.abc import Awaitable, Callable
from inspect import isawaitable

from quorate.errors import BadRequest
from quorate.logs import program_logger

ANSWER_S_MAX = 3.0
"""An instance that takes longer to answer a check does not work."""


def check_of(check: str | Callable[[], object]) -> Callable[[], Awaitable[bool]]:
    """Of a URL, or of a function that neither raises an exception nor returns False while all is well."""
    if isinstance(check, str):
        if not check.startswith(("http://", "https://")):
            raise BadRequest(f"a check is a URL that begins with http:// or https://, or an `async def`, not {check!r}")
        url = check

        async def ask() -> object:
            import aiohttp

            async with aiohttp.ClientSession() as session, session.get(url, allow_redirects=False) as response:
                return 200 <= response.status < 300

        check = ask

    async def succeeds() -> bool:
        try:
            async with asyncio.timeout(ANSWER_S_MAX):
                answer = check()
                return (await answer if isawaitable(answer) else answer) is not False
        except Exception as error:
            program_logger().debug("health check failed", reason=repr(error))
            return False

    return succeeds
