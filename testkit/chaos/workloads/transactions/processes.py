"""A handle for an application process. A chaos run uses the handle to request transactions and to kill, pause and restart the process."""

import asyncio
import json
import signal
import sys
from collections.abc import Sequence
from itertools import count
from pathlib import Path
from typing import NamedTuple

from quorate.errors import Unavailable
from quorate.testkit.chaos.workloads.transactions.accounts import BankConfig
from quorate.testkit.chaos.workloads.transactions.application import LINE_BYTES_MAX

START_S_MAX = 60.0
LOG_TAIL = 500


class Reply(NamedTuple):
    outcome: str
    """The outcome of the transaction, as a value of `quorate.transactions.Outcome`."""
    result: object


class ApplicationProcess:
    """A named application process that can be restarted."""

    def __init__(self, name: str, program: str, bank: BankConfig, log: Path | None) -> None:
        """Creates a handle. `program` is the module to run, and `log` is the file that receives its standard error."""
        self.name = name
        self.is_ready = asyncio.Event()
        self._program = program
        self._bank = bank
        self._log = log
        self._process: asyncio.subprocess.Process | None = None
        self._reading: asyncio.Task[None] | None = None
        self._ids = count(1)
        self._pending: dict[int, asyncio.Future[Reply | None]] = {}
        self._is_expected_to_end = False

    def __repr__(self) -> str:
        return f"<ApplicationProcess {self.name} {'ready' if self.is_ready.is_set() else 'not ready'}>"

    async def start(self) -> None:
        """Starts the process without waiting for it to become ready."""
        assert self._process is None, self
        with (self._log or Path("/dev/null")).open("ab") as log:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-m",
                self._program,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                limit=LINE_BYTES_MAX,
                start_new_session=True,  # Ctrl-C goes only to the run, which then stops its processes in an orderly way.
            )
        self._send(self._bank.to_json())
        self._reading = asyncio.create_task(self._read(self._process))
        # This must come last, or `check` would mistake the exit of the previous process for an exit of this one.
        self._is_expected_to_end = False

    async def wait_ready(self) -> None:
        """Waits until the process is ready. Raises Unavailable if it exits or the wait times out."""
        assert self._reading is not None, self
        ready = asyncio.create_task(self.is_ready.wait())
        await asyncio.wait([ready, self._reading], timeout=START_S_MAX, return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        self.check()
        if not self.is_ready.is_set():
            raise Unavailable(f"application {self.name} was not ready within {START_S_MAX:g} s")

    async def ask(self, function: str, arguments: Sequence[object], *, timeout: float, reply_timeout: float) -> Reply | None:
        """Sends a request and returns the reply. Returns None if the process is killed first or does not reply within `reply_timeout`
        seconds.
        """
        id = next(self._ids)
        reply: asyncio.Future[Reply | None] = asyncio.get_running_loop().create_future()
        self._pending[id] = reply
        try:
            self._send(json.dumps([id, function, arguments, timeout]))
            async with asyncio.timeout(reply_timeout):
                return await reply
        except TimeoutError:
            return None
        finally:
            del self._pending[id]

    async def kill(self) -> None:
        """Kills the process with SIGKILL and waits for it to exit."""
        if self._process is None:
            return
        self._is_expected_to_end = True
        self.is_ready.clear()
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()
        if self._reading is not None:
            await self._reading
        self._process = None

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def check(self) -> None:
        """Raises Unavailable if the process exited unexpectedly."""
        if self._reading is not None and self._reading.done() and not self._is_expected_to_end:
            message = self._log.read_text("utf-8", "replace")[-LOG_TAIL:].strip() if self._log is not None else ""
            raise Unavailable(f"application {self.name} exited unexpectedly{f': {message}' if message else ''}")

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(number)

    def _send(self, line: str) -> None:
        assert self._process is not None and self._process.stdin is not None, self
        self._process.stdin.write(line.encode() + b"\n")

    async def _read(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None, process
        while line := await process.stdout.readline():
            if not line.endswith(b"\n"):
                break  # The process was killed in the middle of the line.
            id, outcome, result = json.loads(line)
            if id == 0:
                self.is_ready.set()
            elif id in self._pending and not self._pending[id].done():
                self._pending[id].set_result(Reply(outcome, result))
        self.is_ready.clear()
        for reply in self._pending.values():
            if not reply.done():
                reply.set_result(None)
