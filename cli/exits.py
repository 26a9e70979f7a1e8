"""Exit codes, and error messages for people: what happened, and what to do next.

  0  done; the answer is yes
  1  done; the answer is no: no such key, the swap was not made, the transaction took its else branch. Of `node`: it could not run
  2  the command cannot be understood, or asks for the impossible
  3  nothing was done: no node answered in time, or there is no leader
  4  uncertain: it may have happened, or may still happen, or half of it has
  5  refused, nothing was done: over a limit, overloaded, a change that cannot be made now
 64  of `verify`, `chaos run` and `chaos report`, where 2 is a verdict: the command cannot be understood
 65  of `verify` and `chaos report`: a file cannot be read, or is no history or record
 74  this machine does not allow it: a file, a folder or the output cannot be read or written, or memory is exhausted
130  interrupted by Ctrl-C
"""

import os
import traceback
from collections.abc import Callable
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
    """See the table above."""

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
    """The command cannot be understood."""


class Misused(QuorateError):
    """A usage error of a command for which exit code 2 means something else."""


class Unfinished(QuorateError):
    """Some of several changes were not made."""

    definite = False


class ExitWith(Exception):
    """Ends a command that has printed its result, with this exit code."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class HintedError(Exception):
    """An error, with what to do next."""

    def __init__(self, error: QuorateError, hint: str) -> None:
        super().__init__(error)
        self.error = error
        self.hint = hint


_UNAVAILABLE = (Unavailable, NotLeader)
_USAGE = (UsageError, BadRequest)
_NO = (LeaseNotFound,)

# By the error's code, so that the modules of these errors need not be imported here.
_USAGE_CODES = ("ConfigError",)
_UNAVAILABLE_CODES = ("NoLocalCluster", "NotReady")

_NEXT: tuple[tuple[type[QuorateError], str], ...] = (
    (NotLeader, "try again in a moment, or look at `quorate status`"),
    (Superseded, "repeat the command"),
    (Overloaded, "repeat it after a pause"),
    (TooLarge, "the limits: a key 4 KiB, a value 1 MiB, a transaction 2 MiB and 512 operations"),
    (Compacted, "read the present state, or watch from a later revision"),
    (LeaseNotFound, "`quorate lease list` shows those that are alive"),
    (ChangeRefused, "`quorate member list` shows the members and how far they are"),
    (SessionExpired, "read the key to see whether it was done before you repeat it"),
)

_NEXT_BY_CODE = {"NotReady": "`quorate status` shows every node, `quorate logs` what they say; `quorate down` stops those that run"}

UNCERTAIN_NEXT = "read the key to see whether it was done before you repeat it"


def run_and_report(command: Callable[[], int]) -> int:
    """Runs a command and returns its exit code. An exception becomes a message on standard error and the matching exit code."""
    try:
        return command()
    except ExitWith as answer:
        return answer.code
    except HintedError as hinted:
        error_line(explain(hinted.error, hinted.hint))
        return exit_code(hinted.error)
    except QuorateError as error:
        error_line(explain(error))
        return exit_code(error)
    except BrokenPipeError:
        discard_output()  # the reader of our output has closed it (`quorate range | head`)
        return Exit.OK
    except OSError as error:
        discard_output()
        error_line(f"error: {system_error(error)}")
        return Exit.SYSTEM
    except MemoryError:
        error_line("error: out of memory; give the command a smaller input, or raise its memory limit")
        return Exit.SYSTEM
    except Exception:
        traceback.print_exc()
        error_line("This is a mistake in quorate, not yours: please report it with the lines above.")
        return Exit.BUG


def exit_code(error: QuorateError) -> Exit:
    if isinstance(error, Misused):
        return Exit.MISUSED
    if isinstance(error, _USAGE) or error.code in _USAGE_CODES:
        return Exit.USAGE
    if isinstance(error, _UNAVAILABLE) or error.code in _UNAVAILABLE_CODES:
        return Exit.UNAVAILABLE
    if isinstance(error, _NO):
        return Exit.NO
    return Exit.REFUSED if error.definite else Exit.UNCERTAIN


def system_error(error: OSError) -> str:
    """The error of the operating system, and its file."""
    if error.errno == ENOENT and not _has_working_folder():
        return "the folder that this command was started in no longer exists; change to another one"
    words = error.strerror or str(error) or type(error).__name__
    return f"{error.filename}: {words}" if error.filename is not None else words


def _has_working_folder() -> bool:
    try:
        os.getcwd()
    except FileNotFoundError:
        return False
    return True


def explain(error: QuorateError, hint: str = "") -> str:
    """The lines for standard error. `hint`: what to do next, if the caller has a better one."""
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
