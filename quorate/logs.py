"""Structured logging to standard error, in a human-readable format on a terminal and as JSON otherwise.

A node that is embedded in an application logs through the standard `logging` module instead.
"""

import logging
import sys
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Protocol

lazy import structlog

from quorate.text import escape_controls

LEVELS = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

_is_embedded: ContextVar[bool] = ContextVar("quorate_is_in_program", default=False)


class Logger(Protocol):
    """The part of structlog's interface that Quorate uses."""

    def bind(self, **fields: object) -> Logger: ...

    def debug(self, event: str, **fields: object) -> None: ...

    def info(self, event: str, **fields: object) -> None: ...

    def warning(self, event: str, **fields: object) -> None: ...

    def error(self, event: str, **fields: object) -> None: ...


def configure(node: str, *, form: str = "auto", level: str = "info") -> None:
    """Configures logging. This function must be called once per process.

    `form` is "human", "json" or "auto". With "auto", the output is human-readable on a terminal and JSON otherwise.
    """
    human = form == "human" or (form == "auto" and sys.stderr.isatty())
    renderer: structlog.typing.Processor = structlog.dev.ConsoleRenderer() if human else structlog.processors.JSONRenderer()
    structlog.configure(
        processors=[
            structlog.contextvars.merge_contextvars,
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="%H:%M:%S.%f" if human else "iso", utc=not human),
            structlog.processors.format_exc_info,
            *([_escape_fields] if human else []),
            renderer,
        ],
        wrapper_class=structlog.make_filtering_bound_logger(LEVELS[level]),
        logger_factory=lambda *_: _StandardError(),
    )
    structlog.contextvars.bind_contextvars(node=node)


def _escape_fields(_logger: object, _level: str, fields: Mapping[str, object]) -> dict[str, object]:
    """Escapes control characters, which structlog's human-readable format would pass to the terminal."""
    return {name: escape_controls(value) if isinstance(value, str) else value for name, value in fields.items()}


class _StandardError:
    """Writes each log line to standard error and flushes it.

    A line that cannot be written is dropped, so a node keeps running if its terminal is closed or its log disk is full.
    """

    def msg(self, line: str) -> None:
        with suppress(OSError):
            sys.stderr.write(line + "\n")
            sys.stderr.flush()

    debug = info = warning = error = critical = exception = msg


def use_application_logging() -> None:
    """Makes later calls of `logger()` in this context log to `logging.getLogger("quorate")`, which the application configures."""
    _is_embedded.set(True)


def logger() -> Logger:
    """Returns the logger for a node.

    A standalone node uses a structlog logger. A node that is embedded in an application uses the standard `logging` module.
    """
    if _is_embedded.get():
        return application_logger()
    made: Logger = structlog.get_logger()
    return made


def application_logger() -> Logger:
    """Returns the logger for code that only runs inside an application, such as locks and transactions."""
    return _ApplicationLogger({})


WARNINGS_MAX = 1024
"""The number of remembered warnings. A message can contain an application's values, so the number of messages has no limit."""
_warned: set[str] = set()


def warn_once(message: str, **fields: object) -> None:
    """Logs a warning about a mistake in the application, unless the same message has been logged recently."""
    if message not in _warned:
        if len(_warned) >= WARNINGS_MAX:
            _warned.clear()
        _warned.add(message)
        application_logger().warning(message, **fields)


class _ApplicationLogger:
    """Writes `event name=value ...` to `logging.getLogger("quorate")`, so that applications do not have to import structlog."""

    def __init__(self, bound: dict[str, Any]) -> None:
        self._bound = bound

    def bind(self, **fields: object) -> Logger:
        return _ApplicationLogger(self._bound | fields)

    def debug(self, event: str, **fields: object) -> None:
        self._write(logging.DEBUG, event, fields)

    def info(self, event: str, **fields: object) -> None:
        self._write(logging.INFO, event, fields)

    def warning(self, event: str, **fields: object) -> None:
        self._write(logging.WARNING, event, fields)

    def error(self, event: str, **fields: object) -> None:
        self._write(logging.ERROR, event, fields)

    def _write(self, level: int, event: str, fields: dict[str, Any]) -> None:
        target = logging.getLogger("quorate")
        if target.isEnabledFor(level):
            fields = self._bound | fields
            error = fields.pop("exc_info", None)
            target.log(level, " ".join([event, *(f"{name}={value!r}" for name, value in fields.items())]), exc_info=error)
