"""`quorate chaos`: injects faults into a cluster, shows them, and heals them.

Every fault has a time to live, so no fault is left active by accident. Some faults cannot expire on their own. For those, the command stays
in the foreground and ends the fault before exiting, whatever the reason for the exit.
"""

import asyncio
from contextlib import suppress
from typing import Annotated
lazy from dataclasses import asdict

import typer
from typer.core import TyperGroup
lazy from typer._click import Command, Context

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.testkit import chaos_report, chaos_run
lazy from quorate.cli.testkit import chaos_views
lazy from quorate.cli.testkit.chaos_faults import command
lazy from quorate.cli.testkit.chaos_views import event_line
lazy from quorate.cluster.client.faults import LINK
lazy from quorate.cluster.targets import Target
lazy from quorate.testkit.chaos.faults.devices import NodeFaults, restart_if_stopped
lazy from quorate.testkit.chaos.faults.healing import describe_result
lazy from quorate.testkit.chaos.faults.injector import FaultInjector
lazy from quorate.testkit.chaos.faults.links import ProxyClient, control_address
lazy from quorate.testkit.chaos.faults.vocabulary import VERBS

HELP = """Inject faults into a cluster, and check the responses that its clients received.

A chaos run injects faults into a cluster under load and ends with a verdict. You can also inject faults manually. Every fault
expires after 30 s, or after the time given with `--for`.

The target is a Compose project (`--compose`), any cluster (`--endpoints`, and `--proxy` for link faults) or, by default, a local cluster
(`quorate up --proxy --faults`). See docs/testing/fault-injection.md for the faults that each target can have.

Examples:

- `quorate chaos scenarios`
- `quorate chaos run leader-kill-loop`
- `quorate --compose chaos run jitter-and-reorder`
- `quorate --compose chaos drop 10% --for 10s`
- `quorate chaos report run.json`
- `quorate up --proxy --faults`
- `quorate chaos isolate leader --for 10s`
- `quorate chaos jitter 50ms±30ms --link n1:n2 --dist pareto`
- `quorate chaos delay 5ms + drop 1%`
- `quorate chaos kill leader`
- `quorate chaos status`
- `quorate chaos heal`
"""


class FaultGroup(TyperGroup):
    """A command group that has a subcommand for each kind of fault, in addition to the subcommands defined in this module.

    The fault definitions are imported only when they are needed.
    """

    def list_commands(self, ctx: Context) -> list[str]:
        return [*super().list_commands(ctx), *VERBS]

    def get_command(self, ctx: Context, cmd_name: str) -> Command:
        found = super().get_command(ctx, cmd_name)
        if found is None:
            found = command(cmd_name)
        if found is None:
            raise UsageError(f"unknown fault {cmd_name!r}; the commands are {', '.join(self.list_commands(ctx))}")
        return found


chaos_app = typer.Typer(cls=FaultGroup, no_args_is_help=True, help=HELP, rich_markup_mode="markdown")
chaos_run.add_to(chaos_app)
chaos_report.add_to(chaos_app)


@chaos_app.command("heal")
@common_options(proxy=True, timeout=None)
def heal(
    invocation: Invocation,
    id: Annotated[
        str | None, typer.Argument(metavar="[ID]", show_default=False, help="The ID of the fault to heal. Default: heal all faults.")
    ] = None,
) -> None:
    """Heal all faults, no matter who injected them, and verify that the cluster has recovered.

    Links are restored and probed, paused nodes are resumed, dead nodes are restarted, and disk and clock faults are cleared. If a node of
    a local cluster refuses to start because its data is damaged, the data is moved aside and the node rejoins with an empty disk. It is
    safe to run this command more than once.

    If ID is given, only that link, disk or clock fault is healed. If a link fault has already ended, the command reports how it ended.

    Exits with code 1 if the cluster is not healthy afterwards.

    Examples:

    - `quorate chaos heal`
    - `quorate chaos heal isolate-3fa2-1`
    """
    cluster = invocation.target()
    healed = asyncio.run(_heal_one(cluster, id, json=invocation.json) if id is not None else _heal(cluster, json=invocation.json))
    if not healed:
        raise ExitWith(Exit.NO)


async def _heal(cluster: Target, *, json: bool) -> bool:
    async with FaultInjector(cluster) as injector:
        healed = await injector.heal()
    if json:
        output.document(asdict(healed))
    else:
        for sentence in describe_result(healed):
            output.line(sentence)
    return healed.healed


async def _heal_one(cluster: Target, id: str, *, json: bool) -> bool:
    nodes, how = NodeFaults(cluster), "healed"
    affected = [name for name, fault in await nodes.reported() if fault.id == id and fault.kind != LINK]
    for name in affected:
        await nodes.heal(name, by=id)
        await restart_if_stopped(cluster, name)
    if not affected:
        async with ProxyClient(control_address(cluster)) as control:
            ended = (await control.heal(id, verify=False)).get("transactions")
        how = str(ended.get(id)) if isinstance(ended, dict) else how
    if json:
        output.document({"id": id, "ended": how})
    else:
        output.line(f"{id} is healed." if how == "healed" else f"{id} had already {how}.")
    return True


@chaos_app.command("status")
@common_options(proxy=True, timeout=None)
def status(invocation: Invocation) -> None:
    """Show the state of each link, and of each node's process, disk and clock.

    Examples:

    - `quorate chaos status`
    - `quorate chaos status --json`
    """
    cluster = invocation.target()

    async def look() -> None:
        async with FaultInjector(cluster) as injector:
            view = await injector.status()
        if invocation.json:
            output.document(chaos_views.as_json(view))
        else:
            chaos_views.show(view, invocation.addressed)

    asyncio.run(look())


@chaos_app.command("events")
@common_options(proxy=True, timeout=None)
def events(
    invocation: Invocation,
    since: Annotated[
        int | None, typer.Option("--since", metavar="N", min=0, help="Start after event N. 0 shows all retained events.")
    ] = None,
    frames: Annotated[bool, typer.Option("--frames", help="Also show what happens to each frame on a faulty link.")] = False,
) -> None:
    """Stream the events of the fault proxy until Ctrl-C.

    Examples:

    - `quorate chaos events`
    - `quorate chaos events --since 0 --frames --json`
    """
    address = control_address(invocation.target())

    async def follow() -> None:
        async with ProxyClient(address) as control:
            async for event in control.events(since):
                if frames or event.get("event") != "frame":
                    output.line(event_line(event, is_json=invocation.json))

    with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to exit.
        asyncio.run(follow())


def add_to(app: typer.Typer) -> None:
    app.add_typer(chaos_app, name="chaos", rich_help_panel="Local cluster")
