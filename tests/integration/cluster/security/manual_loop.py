"""A stand-in for the timers of an event loop, which the test fires manually."""

import asyncio


class ManualLoop(asyncio.SelectorEventLoop):
    """Real sockets, and a time that only the test advances."""

    now_s = 0.0

    def time(self):
        return self.now_s
