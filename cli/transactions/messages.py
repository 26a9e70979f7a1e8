"""`quorate transactions messages`: shows and manages topics, consumer groups, dead letters, and messages whose transaction is undecided."""

from collections.abc import Awaitable, Callable
from typing import Annotated
lazy from secrets import token_hex

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError, require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.transactions.connection import with_coordinator
from quorate.clock import unix_ms
from quorate.errors import Refused
from quorate.text import counted
from quorate.units import format_duration, parse_duration
lazy from quorate.cli.transactions.listing import printable
lazy from quorate.transactions.application.topics.administration import TopicsAdministration, TopicsStatus
lazy from quorate.transactions.application.topics.topics import UndecodableBody, decode_body
lazy from quorate.transactions.model.topics.records import FailedMessage

PERIOD_YEARS_MAX = 3_000
"""The longest duration that --for and --since accept. It is large enough for `999999d`, which users write to mean "forever"."""

SHOWN_LENGTH = 60
"""The maximum number of characters of a message body that a table shows."""

HELP = """Show and manage transactional messages: topics and their consumer groups.

Without a subcommand, this lists the backlog of every group, and the messages that are held until their transaction is decided.

Examples:

- `quorate transactions messages`
- `quorate transactions messages dead orders billing`
"""
messages_app = typer.Typer(invoke_without_command=True, help=HELP, rich_markup_mode="markdown")

TopicArgument = Annotated[str, typer.Argument(metavar="TOPIC", show_default=False, help="The topic.")]
GroupArgument = Annotated[str, typer.Argument(metavar="GROUP", show_default=False, help="The consumer group.")]
SequencesArgument = Annotated[
    list[int] | None,
    typer.Argument(metavar="[NUMBER]...", min=0, show_default=False, help="The sequence numbers of the messages. [default: all]"),
]


@messages_app.callback()
@common_options()
def messages(invocation: Invocation) -> None:
    found = _with_topics(invocation, lambda topics: topics.status())
    if invocation.json:
        output.document(_as_json(found))
    else:
        _show(found, unix_ms())


@messages_app.command("dead")
@common_options()
def dead(
    invocation: Invocation,
    topic: TopicArgument,
    group: GroupArgument,
    after: Annotated[int, typer.Option("--after", metavar="NUMBER", min=0, help="Start after this sequence number.")] = 0,
) -> None:
    """List up to 100 dead letters: messages that a group has failed to handle 16 times.

    Example:

    - `quorate transactions messages dead orders billing`
    """
    letters = _with_topics(invocation, lambda topics: topics.dead_letters(topic, group, after=after))
    if invocation.json:
        output.document([_letter_json(letter) for letter in letters])
    elif letters:
        columns = [output.Column("NUMBER", number=True), output.Column("ID"), output.Column("WHY"), output.Column("BODY")]
        output.table(columns, [_letter_row(letter) for letter in letters])
    else:
        output.line("no dead letters")


@messages_app.command("retry")
@common_options()
def retry(invocation: Invocation, topic: TopicArgument, group: GroupArgument, numbers: SequencesArgument = None) -> None:
    """Redeliver dead letters after the cause of their failure has been fixed.

    The exit code is 1 if a NUMBER is not that of a dead letter.

    Example:

    - `quorate transactions messages retry orders billing`
    """
    count = _with_topics(invocation, lambda topics: topics.revive(topic, group, numbers or ()))
    _print_count(count, "queued for redelivery", numbers or [], json=invocation.json)


@messages_app.command("drop")
@common_options()
def drop(invocation: Invocation, topic: TopicArgument, group: GroupArgument, numbers: SequencesArgument = None) -> None:
    """Delete dead letters permanently.

    The exit code is 1 if a NUMBER is not that of a dead letter.

    Example:

    - `quorate transactions messages drop orders billing 17`
    """
    count = _with_topics(invocation, lambda topics: topics.drop(topic, group, numbers or ()))
    _print_count(count, "dropped", numbers or [], json=invocation.json)


@messages_app.command("resolve")
@common_options()
def resolve(
    invocation: Invocation,
    transaction: Annotated[
        str,
        typer.Argument(metavar="TRANSACTION", show_default=False, help="The transaction ID, as shown by `quorate transactions messages`."),
    ],
    outcome: Annotated[str, typer.Argument(metavar="OUTCOME", case_sensitive=False, show_default=False, help="`publish` or `drop`.")],
) -> None:
    """Publish or drop the messages of a transaction whose outcome is unknown because its database is permanently lost.

    Before you run this command, find out whether the transaction committed. The exit code is 5 if it has been decided the other way.

    Example:

    - `quorate transactions messages resolve 019b4c2a7f003fa9c81d5e6b7a0912cd drop`
    """
    if outcome not in ("publish", "drop"):
        raise UsageError(f"OUTCOME must be `publish` or `drop`, got {outcome!r}")
    is_published = _with_topics(invocation, lambda topics: topics.resolve(transaction, publish=outcome == "publish"))
    if is_published != (outcome == "publish"):
        raise Refused(f"the messages of transaction {transaction} have already been {'published' if is_published else 'dropped'}")
    invocation.report({"transaction": transaction, "published": is_published}, "published" if is_published else "dropped")


@messages_app.command("replay")
@common_options()
def replay(
    invocation: Invocation,
    topic: TopicArgument,
    group: GroupArgument,
    start: Annotated[
        int | None,
        typer.Option("--from", metavar="NUMBER", min=0, help="Start at this sequence number, even if that skips unconsumed messages."),
    ] = None,
    since: Annotated[
        str | None,
        typer.Option(
            "--since", metavar="TIME", help='Replay the messages published within this duration before now, such as "30m", "2h" or "1d".'
        ),
    ] = None,
) -> None:
    """Redeliver retained messages to a group.

    The exit code is 4 if the message that `--from` names is no longer retained, so that the group continues at a later one.

    Example:

    - `quorate transactions messages replay orders billing --since 2h`
    """
    if (start is None) == (since is None):
        raise UsageError("specify exactly one of --from NUMBER and --since TIME")
    since_ms = None if since is None else unix_ms() - _parsed_ms("--since", since)
    first = _with_topics(invocation, lambda topics: topics.replay(topic, group, sequence=start or 0, since_ms=since_ms))
    invocation.report({"topic": topic, "group": group, "next": first}, f"the group continues at message {first}")
    if start and first > start:
        hint = "`quorate transactions messages keep` sets the retention"
        require_complete([f"the messages before {first} are no longer retained"], hint, has_acted=True)


@messages_app.command("keep")
@common_options()
def keep(
    invocation: Invocation,
    topic: TopicArgument,
    period: Annotated[str, typer.Option("--for", metavar="TIME", help='The retention period, such as "30m", "12h" or "7d".')] = "1d",
    count: Annotated[
        int, typer.Option("--count", metavar="N", min=0, help="Remove consumed messages early if the topic has more messages than this.")
    ] = 100_000,
    mib: Annotated[
        int, typer.Option("--mib", metavar="MIB", min=0, help="Remove consumed messages early if the topic uses more MiB than this.")
    ] = 32,
) -> None:
    """Set the retention of messages that every group has consumed.

    Messages that a group has not consumed are always retained.

    Example:

    - `quorate transactions messages keep orders --for 2h`
    """
    ms = _parsed_ms("--for", period)
    _with_topics(invocation, lambda topics: topics.keep(topic, ms=ms, count=count, size=mib << 20))
    invocation.report(
        {"topic": topic, "ms": ms, "count": count, "bytes": mib << 20},
        f"consumed messages are kept for {format_duration(ms)}, up to a limit of {count:,} messages or {mib} MiB",
    )


@messages_app.command("forget")
@common_options()
def forget(
    invocation: Invocation,
    topic: TopicArgument,
    group: Annotated[
        str, typer.Argument(metavar="[GROUP]", show_default=False, help="The group to remove. [default: remove the topic]")
    ] = "",
) -> None:
    """Remove an unused consumer group and its dead letters. Without GROUP, remove the topic and its messages.

    A topic can be removed only if it has no consumer groups.

    Example:

    - `quorate transactions messages forget orders old-billing`
    """
    _with_topics(invocation, lambda topics: topics.forget(topic, group))
    invocation.report({"topic": topic, "group": group or None}, "removed")


def _with_topics[T](invocation: Invocation, work: Callable[[TopicsAdministration], Awaitable[T]]) -> T:
    return with_coordinator(invocation, lambda client: work(TopicsAdministration(client, "", token_hex)))


def _parsed_ms(option: str, text: str) -> int:
    try:
        return round(parse_duration(text, years_max=PERIOD_YEARS_MAX) * 1000)
    except ValueError as error:
        raise UsageError(f"{option}: {error}") from None


def _print_count(count: int, done: str, numbers: list[int], *, json: bool) -> None:
    if json:
        output.document({"count": count})
    else:
        output.line(f"{counted(count, 'message')} {done}")
    if (missing_count := len(set(numbers)) - count) > 0:
        output.error_line(f"{counted(missing_count, 'number')} matched no dead letter; `quorate transactions messages dead` lists them")
        raise ExitWith(Exit.NO)


def _show(found: TopicsStatus, now_ms: int) -> None:
    if not found.topics and not found.held_count:
        output.line("there are no topics")
        return
    columns = [
        output.Column("TOPIC"),
        output.Column("GROUP"),
        *(output.Column(title, number=True) for title in ("BACKLOG", "OLDEST", "FAILED", "DEAD")),
    ]
    rows = []
    for topic in found.topics:
        for group in topic.groups:
            oldest = format_duration(max(0, now_ms - group.oldest_ms)) if group.oldest_ms else ""
            counts = f"{group.backlog:,}", oldest, f"{group.failed_count:,}", f"{group.dead_count:,}"
            rows.append([printable(topic.name), printable(group.name), *counts])
        if not topic.groups:
            rows.append([printable(topic.name), "none yet", f"{topic.message_count:,}", "", "", ""])
    output.table(columns, rows)
    if found.held_count:
        output.line()
        columns = [output.Column("TRANSACTION"), output.Column("TOPICS"), output.Column("SINCE", number=True), output.Column("WAITS FOR")]
        held = [
            [
                printable(each.id),
                printable(", ".join(sorted(set(each.topics)))),
                format_duration(max(0, now_ms - each.held_ms)),
                found.waits_for(each),
            ]
            for each in found.held
        ]
        output.table(columns, held)


def _as_json(found: TopicsStatus) -> dict[str, output.Json]:
    return {
        "bytes": found.size,
        "topics": [topic._asdict() | {"groups": [group._asdict() for group in topic.groups]} for topic in found.topics],
        "held_count": found.held_count,
        "held": [each._asdict() | {"waits_for": found.waits_for(each)} for each in found.held],
    }


def _body_repr(letter: FailedMessage) -> str:
    """Returns the `repr` of the decoded message body. If the body cannot be decoded, returns the `repr` of the stored bytes."""
    try:
        return repr(decode_body(letter.message.body))
    except UndecodableBody, RecursionError:
        return repr(letter.message.body)


def _letter_row(letter: FailedMessage) -> list[str]:
    body = printable(_body_repr(letter))
    shown = body if len(body) <= SHOWN_LENGTH else f"{body[:SHOWN_LENGTH]}..."
    return [str(letter.message.sequence), printable(letter.message.id), printable(letter.error), shown]


def _letter_json(letter: FailedMessage) -> dict[str, output.Json]:
    message = letter.message
    return {
        "number": message.sequence,
        "id": message.id,
        "key": message.key,
        "published_ms": message.published_ms,
        "body": _body_repr(letter),
        "failures": letter.failure_count,
        "died_ms": letter.due_ms,
        "error": letter.error,
    }
