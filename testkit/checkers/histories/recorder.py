"""Records the requests and responses of concurrent clients as they happen.

An invocation is written before its request is sent, and each line is written with one system call. If the recorder crashes, the file
therefore remains readable, and its pending invocations have an unknown outcome. After a power failure, lines might be missing, and such a
history proves nothing. After an operation with an unknown outcome, the client continues with a new process number.
"""

import json
from collections.abc import Callable, Mapping
from pathlib import Path

from quorate.forks import call_in_forked_child
from quorate.testkit.checkers.histories.events import INVOKE, Event, assemble
from quorate.testkit.checkers.histories.files import VERSION, normalize, read, to_json
from quorate.testkit.checkers.histories.history import History, Outcome


class Recorder:
    """Records a history of concurrent operations, in a file or in memory.

    A recorder is a context manager that closes its file on exit. It works only in the process that created it, not in a forked child.

    Args:
        path: The file to write. It must not exist yet, so that an earlier history is never overwritten. If None, the history is kept in
            memory.
        now_ns: A function that returns the current time in nanoseconds. Use `time.monotonic_ns` or `BootClock().now_ns` with live nodes,
            and the virtual clock in a simulation.
        model: The name of the model to store in the header.
        seed: The random seed of the run, to store in the header.
        facts: Additional metadata for the checker, such as `initial`.

    Raises:
        OSError: The file already exists or cannot be written.
        TypeError: A fact has a type that a history cannot hold.

    Example:
        ```python
        with Recorder("history.jsonl", now_ns=time.monotonic_ns, model="register") as recorder:
            process = recorder.client()
            process.invoke("write", "x", 1)
            process.ok()
        ```
    """

    def __init__(
        self,
        path: str | Path | None = None,
        *,
        now_ns: Callable[[], int],
        model: str = "",
        seed: int | None = None,
        facts: Mapping[str, object] | None = None,
    ) -> None:
        self.path = path
        self._now_ns = now_ns
        self._facts: dict[str, object] = {name: normalize(value) for name, value in (facts or {}).items()}
        if model:
            self._facts["model"] = model
        if seed is not None:
            self._facts["seed"] = seed
        self._process_count = 0
        self._events: list[Event] = []
        self._failure: OSError | None = None
        self._file = None if path is None else open(path, "xb", buffering=0)  # noqa: SIM115
        header: dict[str, object] = {name: self._facts[name] for name in ("model", "seed") if name in self._facts}
        others = {name: to_json(value) for name, value in self._facts.items() if name not in header}
        self._line({"quorate": "history", "version": VERSION, **header, "facts": others})
        call_in_forked_child(self)

    def __enter__(self) -> Recorder:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def client(self) -> RecordedProcess:
        """Creates a logical client, which histories call a process, with an unused process number.

        Returns:
            A `RecordedProcess`. For each operation, call its `invoke` method and then one of `ok`, `fail` and `unknown`.
        """
        return RecordedProcess(self)

    def history(self) -> History:
        """Returns the history recorded so far. Operations that are still in progress have an unknown outcome."""
        if self.path is not None:
            return read(self.path)
        return assemble(self._events, facts=self._facts)

    def close(self) -> None:
        """Closes the history file, if there is one. No more events can be written to it."""
        if self._file is not None:
            self._file.close()

    def _on_forked(self) -> None:
        """Disables the recorder in a forked child, which would otherwise reuse the parent's process numbers."""
        self._failure = OSError(
            "this recorder was created before fork() and works only in the parent process; create a new one in the child"
        )

    def next_process(self) -> int:
        """Allocates and returns an unused process number.

        :meta private:
        """
        self._process_count += 1
        return self._process_count - 1

    def record(self, kind: str, process: int, function: str = "", key: object = None, value: object = None, why: str = "") -> None:
        """Records one event at the current time. Most callers should use `client` instead.

        Args:
            kind: The type of the event: `invoke`, `ok`, `fail` or `info`.
            process: The process number.
            function: The name of the invoked function.
            key: The key that the operation accesses.
            value: The argument of an invocation or the result of a successful return.
            why: The error message of a `fail` or `info` event.

        Raises:
            TypeError: The key or value has a type that a history cannot hold.
            OSError: This event or an earlier one could not be written, or the caller is a forked child.
        """
        if self._failure is not None:
            raise self._failure  # The file may end with a partial line, so later lines would be unreadable.
        now_ns = self._now_ns()
        key, value = normalize(key), normalize(value)
        assert isinstance(key, str | bytes | int | None), key
        if self._file is None:
            self._events.append(Event(kind, process, function, key, value, now_ns))
            return
        given = {"f": function or None, "key": to_json(key), "value": to_json(value), "error": why or None}
        present = {name: field for name, field in given.items() if field is not None}
        self._line({"type": kind, "process": process, **present, "time": now_ns})

    def _line(self, fields: Mapping[str, object]) -> None:
        if self._file is None:
            return
        line = json.dumps(fields).encode() + b"\n"
        try:
            if self._file.write(line) != len(line):
                raise OSError(
                    f"cannot record the history in {self.path}: only part of a line could be written; check whether the disk is full"
                )
        except OSError as failure:
            self._failure = failure
            raise


class RecordedProcess:
    """Records the operations of one sequential client. For each operation, call `invoke` and then one of `ok`, `fail` and `unknown`."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._open = ""
        self.process = recorder.next_process()

    def __repr__(self) -> str:
        return f"<RecordedProcess {self.process} {self._open or 'free'}>"

    def invoke(self, function: str, key: str | bytes | int | None = None, argument: object = None) -> None:
        """Records an invocation. Call this method before sending the request."""
        assert not self._open, f"{self} is still waiting for the response to {self._open}"
        self._recorder.record(INVOKE, self.process, function, key, argument)
        self._open = function

    def ok(self, result: object = None) -> None:
        """Records that the operation succeeded with the given result."""
        self._return(Outcome.OK, result)

    def fail(self, why: str = "") -> None:
        """Records that the operation definitely did not take effect and never will."""
        self._return(Outcome.FAILED, why=why)

    def unknown(self, why: str = "") -> None:
        """Records that the outcome is unknown, and switches this client to a new process number."""
        self._return(Outcome.UNKNOWN, why=why)
        self.process = self._recorder.next_process()

    def _return(self, outcome: Outcome, result: object = None, why: str = "") -> None:
        assert self._open, f"{self} has no pending invocation"
        self._recorder.record(outcome.value, self.process, value=result, why=why)
        self._open = ""
