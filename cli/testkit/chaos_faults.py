"""`quorate chaos VERB ...`: defines one command for each kind of fault.

The arguments after the verb are parsed by `testkit.chaos.faults.vocabulary`, so that commands, scenario files and error messages use the
same syntax.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from typing import Annotated

import typer
from typer.main import get_command_from_info
from typer.models import CommandInfo
lazy from typer._click import Command

from quorate.cli import output
from quorate.cli.invocation import Invocation
from quorate.cli.option_values import with_value_parsers
from quorate.cli.options import common_options
from quorate.cli.output import Json
from quorate.inputs.values import folded
from quorate.platforms import existing_signals
from quorate.testkit.chaos.faults import units
from quorate.testkit.chaos.faults.kinds import Fault, LinkFault, NodeFault
from quorate.testkit.chaos.faults.vocabulary import SYNONYMS, VERBS, parse, usage
from quorate.units import format_duration
lazy from quorate.cluster.targets import Target
lazy from quorate.testkit.chaos.faults.fault_watchdog import FaultWatchdog
lazy from quorate.testkit.chaos.faults.injection import Injection
lazy from quorate.testkit.chaos.faults.injector import FaultInjector

TTL = "30s"
STOP_SIGNALS = existing_signals("SIGINT", "SIGTERM", "SIGHUP")
"""A foreground command that receives one of these signals ends its fault and then exits."""


@cache
def command(word: str) -> Command | None:
    """Returns the command for a fault name, such as `isolate`, or for a synonym of that name. Returns None if the word is unknown."""
    verb = SYNONYMS.get(folded(word), folded(word))
    if verb not in VERBS:
        return None

    @common_options(proxy=True, timeout=None)
    def fault(
        invocation: Invocation,
        words: Annotated[list[str] | None, typer.Argument(metavar="WORD", help=f"Syntax: {usage(verb)}", show_default=False)] = None,
        ttl: Annotated[
            str, typer.Option("--for", metavar="TIME", help="The duration of the fault, such as 500ms, 10s or 5m. At most 1h.")
        ] = TTL,
        seed: Annotated[
            int,
            typer.Option(
                "--seed",
                min=0,
                help="The random seed. It determines which frames are affected, and which node the target `random` refers to.",
            ),
        ] = 0,
        hold: Annotated[bool, typer.Option("--hold", help="Wait until the fault ends, and report what it affected.")] = False,
    ) -> None:
        ttl_s, parsed = units.ttl_s("--for", ttl), parse([verb, *(words or [])])
        try:
            asyncio.run(_inject(invocation, invocation.target(), parsed, ttl_s, seed, hold=hold))
        except asyncio.CancelledError:  # One of the STOP_SIGNALS arrived while the fault was starting or ending.
            raise KeyboardInterrupt from None

    # -h is not an option here, because it could be confused with an argument, as in `clock n3 -1h`.
    settings = {"ignore_unknown_options": True, "help_option_names": ["--help"], "max_content_width": 120}
    short = _doc(verb).partition(". ")[0].rstrip(".")
    info = CommandInfo(verb, callback=fault, help=_help(verb), short_help=f"{short}.", context_settings=settings)
    return with_value_parsers(get_command_from_info(info, pretty_exceptions_short=True, rich_markup_mode="markdown"))


def _doc(verb: str) -> str:
    doc = type(parse(VERBS[verb].example)).__doc__ or ""
    return " ".join(doc.split())


def _help(verb: str) -> str:
    fault = parse(VERBS[verb].example)
    words = [_doc(verb), f"Syntax: `{usage(verb)}`"]
    if isinstance(fault, LinkFault):
        words.append(
            "Requires a fault proxy, as with --compose or `quorate up --proxy`. To apply several faults at once, join them with +."
        )
    elif isinstance(fault, NodeFault) and not fault.ends_itself:
        words.append("The command stays in the foreground and ends the fault when it expires. Ctrl-C ends the fault immediately.")
    quoted = VERBS[verb].example.replace(">", ":")
    words.append(f"Examples:\n\n- `quorate chaos {quoted}`\n- `quorate chaos {quoted} --for 5s`")
    return "\n\n".join(words)


async def _inject(invocation: Invocation, cluster: Target, fault: Fault, ttl_s: float, seed: int, *, hold: bool) -> None:
    """Injects a fault and prints the result. If this process is killed, a watchdog process ends any fault that does not expire
    by itself.
    """
    guard = FaultWatchdog(cluster)
    async with FaultInjector(cluster) as injector, _signals_cancel():
        try:
            injection = await injector.begin(fault, ttl_s=ttl_s, seed=seed, before=guard.watch)
            has_ended = injection.ended_ns is not None
            if not has_ended and (hold or not injection.ends_itself):
                await _hold(injector, injection, json=invocation.json)
                has_ended = True
        except asyncio.CancelledError:
            state = "will end in the background" if injector.unended else "has ended"
            output.error_line(
                invocation.addressed(f"The command was interrupted, and the fault {state}. Run `quorate status` to check the nodes.")
            )
            raise
        finally:
            if not injector.unended:
                guard.release()
    if invocation.json:
        output.document(_as_json(injection))
    elif has_ended:
        for line in _ended_lines(injection):
            output.line(line)
    else:
        output.line(invocation.addressed(_started_line(injection)))


async def _hold(injector: FaultInjector, injection: Injection, *, json: bool) -> None:
    """Waits until the fault expires, is healed or is interrupted, and then ends the fault."""
    try:
        if not json:
            output.line(f"{injection.text}: active for {format_duration(injection.ttl_s * 1000, 'parseable')}; press Ctrl-C to end it now.")
        await injector._wait_until_over(injection)
    except asyncio.CancelledError:
        pass  # Ending the fault early is not an error.
    finally:
        await injector.end(injection)


@asynccontextmanager
async def _signals_cancel() -> AsyncIterator[None]:
    """Makes the STOP_SIGNALS cancel the command. With asyncio's own handler, a second Ctrl-C would break out of the event loop."""
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    for number in STOP_SIGNALS:
        loop.add_signal_handler(number, task.cancel)
    try:
        yield
    finally:
        for number in STOP_SIGNALS:
            loop.remove_signal_handler(number)


def _started_line(injection: Injection) -> str:
    words = f"{injection.text}: active for {format_duration(injection.ttl_s * 1000, 'parseable')}"
    if isinstance(injection.fault, LinkFault):
        words += f" on {', '.join(injection.links)}. Run `quorate chaos heal {injection.id}` to end it."
        for id, links in injection.took_over.items():
            words += f" On {', '.join(links)} it overrides {id}, which applies again afterwards unless it has expired."
        return words
    return f"{words}. The node ends the fault automatically. Run `quorate chaos heal` to end all faults now."


def _ended_lines(injection: Injection) -> list[str]:
    touched = ", ".join(f"{what} {count:,}" for what, count in injection.touched.items()) or "not counted"
    return [f"{injection.text}: ended. Affected: {touched}.", *injection.notes]


def _as_json(injection: Injection) -> dict[str, Json]:
    return {
        "id": injection.id,
        "fault": str(injection.fault),
        "nodes": list(injection.nodes),
        "links": list(injection.links),
        "ttl_s": injection.ttl_s,
        "seed": injection.seed,
        "took_over": {id: list(links) for id, links in injection.took_over.items()},
        "ended": injection.ended_ns is not None,
        "touched": dict(injection.touched),
        "notes": list(injection.notes),
    }
