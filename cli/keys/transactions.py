"""`quorate txn`: evaluates conditions and runs one of two lists of operations, as one atomic write."""

import sys
from io import BytesIO
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Json, item_json
from quorate.errors import TooLarge
from quorate.inputs.files import InputTooLarge, read_bytes, read_lines
from quorate.text import visible
lazy from quorate.cli.keys.transaction_syntax import ParsedTransaction, Span, parse
lazy from quorate.cluster.kv_api.results import DeleteResult, GetResult, PutResult, RangeResult, TxnResult

INPUT_BYTES_MAX = 8 << 20
"""The input size limit. It is enough for the largest transaction (2 MiB), even in UTF-16 or with escapes and comments."""


@common_options()
def txn(
    invocation: Invocation,
    conditions: Annotated[
        list[str] | None, typer.Option("--if", metavar="CONDITION", help="A condition. May be repeated, and all conditions must hold.")
    ] = None,
    then: Annotated[
        list[str] | None, typer.Option("--then", metavar="OPERATION", help="An operation to run if the conditions hold. May be repeated.")
    ] = None,
    otherwise: Annotated[
        list[str] | None,
        typer.Option("--else", metavar="OPERATION", help="An operation to run if any condition does not hold. May be repeated."),
    ] = None,
) -> None:
    """Read and write several keys in one atomic transaction.

    Exits with code 1 if the conditions did not hold and the else branch ran.

    Conditions: `value KEY = VALUE` (also != < >), `version KEY > N` (likewise `created`, `modified` and `lease`), `exists KEY`, `absent
    KEY`. With `--prefix PREFIX` in place of `KEY`, a condition applies to every key with that prefix.

    Operations: `put KEY VALUE [lease=ID]`, `del KEY`, `del --prefix PREFIX`, `get KEY`, `range PREFIX [limit=N]`.

    Words are quoted as in a shell. Without options, the transaction is read from standard input. The input consists of the lines `if`,
    `then` and `else`, each followed by its conditions or operations, one per line.

    Examples:

    - `quorate txn --if 'value stock = 3' --then 'put stock 2' --then 'put order/7 "one piece"' --else 'get stock'`
    - `quorate txn --if 'absent lock' --then 'put lock me'`
    - `quorate txn < move.txt`
    """
    phrases = _read(conditions or [], then or [], otherwise or [])
    if not (phrases.then or phrases.otherwise):
        raise UsageError("nothing to do: specify at least one --then or --else")
    result = invocation.with_client(
        lambda client: client.transaction(
            phrases.conditions, [operation for _, operation in phrases.then], [operation for _, operation in phrases.otherwise]
        ),
    )
    ran = phrases.then if result.succeeded else phrases.otherwise
    if invocation.json:
        output.document(_as_json(result))
    else:
        _show(result, ran)
    if not result.succeeded:
        raise ExitWith(Exit.NO)


def _read(conditions: list[str], then: list[str], otherwise: list[str]) -> ParsedTransaction:
    if not (conditions or then or otherwise):
        if sys.stdin.isatty():
            output.error_line("Type the transaction as `if`, `then` and `else` sections, and finish with Ctrl-D.")
        try:
            if not hasattr(sys.stdin, "buffer"):  # A program that calls `main` may have replaced stdin with a text stream.
                return parse(sys.stdin)
            text = BytesIO(read_bytes(sys.stdin.buffer, bytes_max=INPUT_BYTES_MAX))
            return parse(read_lines(text, line_length_max=INPUT_BYTES_MAX))
        except InputTooLarge as error:
            raise TooLarge(f"cannot read the transaction from standard input: {error}") from None
        except ValueError as error:
            raise UsageError(f"standard input: {error}") from None
    found = ParsedTransaction()
    for section, phrases in (("if", conditions), ("then", then), ("else", otherwise)):
        for phrase in phrases:
            found.add(section, phrase)
    return found


def _show(result: TxnResult, ran: list[Span]) -> None:
    branch = "then" if result.succeeded else "else"
    output.line(f"{branch}, revision {result.revision}" if ran else f"{branch}: nothing to do")
    for (phrase, _), each in zip(ran, result.results):
        output.line(f"  {phrase}: {_describe_result(each)}")


def _describe_result(result: object) -> str:
    match result:
        case PutResult():
            return "done"
        case DeleteResult(deleted=count):
            return f"deleted {count}"
        case GetResult(item=None):
            return "no such key"
        case GetResult(item=item):
            assert item is not None
            return visible(item.value)
        case _:
            assert isinstance(result, RangeResult), result
            pairs = ", ".join(f"{visible(item.key)}={visible(item.value)}" for item in result.items)
            return (pairs or "no keys") + (f" and {result.total - len(result.items)} more" if result.more else "")


def _as_json(result: TxnResult) -> dict[str, Json]:
    return {"succeeded": result.succeeded, "revision": result.revision, "results": [_result_json(each) for each in result.results]}


def _result_json(result: object) -> dict[str, Json]:
    match result:
        case PutResult():
            return {"revision": result.revision}
        case DeleteResult():
            return {"deleted": result.deleted}
        case GetResult(item=item):
            return {"item": item_json(item) if item else None}
        case _:
            assert isinstance(result, RangeResult), result
            return {"total": result.total, "more": result.more, "items": [item_json(item) for item in result.items]}


def add_to(app: typer.Typer) -> None:
    app.command("txn", rich_help_panel="Keys")(txn)
