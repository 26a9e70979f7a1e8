"""Exit codes, and error messages that tell the user what happened and what to do next.

  0  success: all of it was done
  1  negative result: no such key, the swap was not made, or the transaction took its else branch. For `node`: the node could not run
  2  usage error: the command is malformed or invalid
  3  unavailable: no node responded in time, or there is no leader. Nothing was changed
  4  uncertain: the operation may have taken effect, may still take effect, or was partly applied
  5  refused: a limit was exceeded, the node is overloaded, or the change is not possible now. Nothing was changed
 64  usage error in `verify`, `chaos run` and `chaos report`, which use code 2 for a verdict
 65  for `verify` and `chaos report`: a file cannot be read, or is not a history or a record
 74  system error: a file, a directory or the output cannot be read or written, or memory is exhausted
130  interrupted by Ctrl-C
"""

import os
import traceback
from collections.abc import Callable, Sequence
from enum import IntEnum
from errno import ENOENT

from quorate.cli.output import discard_output, error_line
from quorate.errors import (
    BadRequest,
    ChangeRefused,
    Compacted,
    LeaseNotFound,
    NotLeader,
    Overloaded,
    QuorateError,
    SessionExpired,
    Superseded,
    TooLarge,
    Unavailable,
)
from quorate.text import visible


class Exit(IntEnum):
    """The exit codes of `quorate`. The module docstring describes when each code is used."""

    OK = 0
    NO = 1
    USAGE = 2
    UNAVAILABLE = 3
    UNCERTAIN = 4
    REFUSED = 5
    MISUSED = 64
    UNREADABLE = 65
    BUG = 70
    SYSTEM = 74
    INTERRUPTED = 130


class UsageError(QuorateError):
    """The command line is invalid."""


class Misused(QuorateError):
    """A usage error that results in exit code 64. Commands that report a verdict with exit code 2 raise this error, because 2 normally
    means a usage error.
    """


class Unfinished(QuorateError):
    """Only some of the requested changes were applied."""

    definite = False


class ExitWith(Exception):
    """Raised to exit with the given code after a command has printed its result."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class HintedError(Exception):
    """Wraps an error with a hint about what to do next. `addressed` completes the commands that the message suggests."""

    def __init__(self, error: QuorateError, hint: str, addressed: Callable[[str], str] = str) -> None:
        super().__init__(error)
        self.error = error
        self.hint = hint
        self.addressed = addressed


_UNAVAILABLE = (Unavailable, NotLeader)
_USAGE = (UsageError, BadRequest)
_NO = (LeaseNotFound,)

# These errors are matched by code, so that their modules need not be imported here.
_NO_CODES = ("UnknownRun",)
_USAGE_CODES = ("ConfigError",)
_UNAVAILABLE_CODES = ("NoLocalCluster", "NotReady")

_NEXT: tuple[tuple[type[QuorateError], str], ...] = (
    (NotLeader, "try again in a moment, or check `quorate status`"),
    (Superseded, "retry the command"),
    (Overloaded, "retry after a short delay"),
    (TooLarge, "the limits are 4 KiB per key, 1.5 MiB per value, and 2 MiB and 512 operations per transaction"),
    (Compacted, "read the current state, or watch from a later revision"),
    (LeaseNotFound, "`quorate lease list` shows the active leases"),
    (ChangeRefused, "`quorate member list` shows the members and their progress"),
    (SessionExpired, "before retrying, read the key to check whether the operation took effect"),
)

_NEXT_BY_CODE = {"NotReady": "`quorate status` shows every node, and `quorate logs` shows their logs"}

UNCERTAIN_NEXT = "before retrying, read the key to check whether the operation took effect"


def require_complete(omissions: Sequence[str], hint: str, *, has_acted: bool) -> None:
    """Fails the command if it leaves out part of what was asked for. A warning is only for a command that has done all of it.

    Args:
        omissions: A clause for each part that is left out. Pass none that the user has accepted with an option.
        hint: How to get the whole result, or to accept less.
        has_acted: Whether the rest has been done, which gives exit code 4. Otherwise, the command is refused with exit code 5.
    """
    if omissions:
        raise HintedError((Unfinished if has_acted else QuorateError)("; ".join(omissions)), hint)


def run_and_report(command: Callable[[], int]) -> int:
    """Runs a command and returns its exit code. An exception becomes a message on standard error and the matching exit code."""
    try:
        return command()
    except ExitWith as answer:
        return answer.code
    except HintedError as hinted:
        error_line(hinted.addressed(explain(hinted.error, hinted.hint)))
        return exit_code(hinted.error)
    except QuorateError as error:
        error_line(explain(error))
        return exit_code(error)
    except BrokenPipeError:
        discard_output()  # The reader has closed the pipe, as in `quorate range | head`.
        return Exit.OK
    except OSError as error:
        discard_output()
        error_line(f"error: {system_error(error)}")
        return Exit.SYSTEM
    except MemoryError:
        error_line("error: out of memory; give the command a smaller input, or raise its memory limit")
        return Exit.SYSTEM
    except Exception as error:
        if package := _missing_database_package(error):
            error_line(f"error: this command needs the package {package}; run `pip install '.[transactions]'` in a checkout of Quorate")
            return Exit.USAGE
        error_line(traceback.format_exc().rstrip())
        error_line("This is a bug in Quorate. Please report it and include the lines above.")
        return Exit.BUG


def _missing_database_package(error: BaseException | None) -> str | None:
    """Returns the package of the transactions extra that could not be imported. `quorate.sql_engines` reports a missing driver."""
    while isinstance(error, ImportError):
        package = (error.name or "").partition(".")[0]
        if isinstance(error, ModuleNotFoundError) and package in ("sqlalchemy", "sqlglot", "greenlet"):
            return package
        error = error.__context__
    return None


def exit_code(error: QuorateError) -> Exit:
    if isinstance(error, Misused):
        return Exit.MISUSED
    if isinstance(error, _USAGE) or error.code in _USAGE_CODES:
        return Exit.USAGE
    if isinstance(error, _UNAVAILABLE) or error.code in _UNAVAILABLE_CODES:
        return Exit.UNAVAILABLE
    if isinstance(error, _NO) or error.code in _NO_CODES:
        return Exit.NO
    return Exit.REFUSED if error.definite else Exit.UNCERTAIN


def system_error(error: OSError) -> str:
    """Returns the message of an operating system error, including the file name if there is one."""
    if error.errno == ENOENT and not _has_working_folder():
        return "the working directory no longer exists; change to another directory"
    words = error.strerror or str(error) or type(error).__name__
    return f"{error.filename}: {words}" if error.filename is not None else words


def _has_working_folder() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return False
    return True


def explain(error: QuorateError, hint: str = "") -> str:
    """Formats an error for standard error. A nonempty `hint` replaces the default advice about what to do next."""
    known = next((words for kind, words in _NEXT if isinstance(error, kind)), "")
    if isinstance(error, Overloaded) and error.is_over_quota:
        known = "`quorate status` shows the size of the store, and `quorate del --prefix` deletes keys"
    next_step = hint or known or _NEXT_BY_CODE.get(error.code, "")
    if not next_step and not error.definite:
        next_step = UNCERTAIN_NEXT
    # A message may quote text from a user or a database, whose control characters must not reach the terminal.
    message = "\n".join(visible(line.encode("utf-8", "surrogatepass")) for line in error.message.strip().rstrip(".").split("\n"))
    head = "uncertain" if not error.definite else "error"
    if next_step and next_step not in message:
        return f"{head}: {message}\n  next: {next_step}"
    return f"{head}: {message}"
