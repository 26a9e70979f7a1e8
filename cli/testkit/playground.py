"""`quorate playground`: shows the protocols step by step in a browser or in the terminal."""

from pathlib import Path
from typing import Annotated
lazy import asyncio
lazy import errno
lazy import threading
lazy import webbrowser

import typer

from quorate.cli import output
from quorate.cli.exits import UsageError
from quorate.cli.options import JsonOption
from quorate.cli.testkit.simulation import NODES_MAX, reject_options
lazy from quorate.inputs.files import expand_path, read_text
lazy from quorate.testkit.engine_simulator.scenario import ScenarioError
lazy from quorate.testkit.playground import lessons, page, terminal
lazy from quorate.testkit.playground.protocols import PROTOCOLS
lazy from quorate.testkit.playground.replay import Replay, replay
lazy from quorate.testkit.playground.script import can_run_on, for_variants, fresh
lazy from quorate.testkit.playground.server import serving


def add_to(app: typer.Typer) -> None:
    app.command("playground", rich_help_panel="Testing")(playground)


def playground(
    scenario: Annotated[str | None, typer.Argument(metavar="[LESSON|FILE]", help="A lesson, or a scenario file, to begin with.")] = None,
    engines: Annotated[
        list[str] | None,
        typer.Option(
            "--engine", metavar="NAME[:ABLATION]", help="The engine or protocol to show. Give two to compare them. Default: raft."
        ),
    ] = None,
    nodes: Annotated[
        int | None, typer.Option("--nodes", min=1, max=NODES_MAX, help="The number of nodes. Default: 3, or 5 for paxos.")
    ] = None,
    port: Annotated[int | None, typer.Option("--port", min=0, max=65_535, help="The port on 127.0.0.1. Default: a free one.")] = None,
    no_browser: Annotated[bool, typer.Option("--no-browser", help="Only print the page's address.")] = False,
    text: Annotated[bool, typer.Option("--text", help="Print the lesson or file in the terminal, and exit.")] = False,
    export: Annotated[
        Path | None, typer.Option("--export", metavar="OUT", help="Write the lesson or file as one HTML page that works offline, and exit.")
    ] = None,
    list_lessons: Annotated[bool, typer.Option("--list", help="List the lessons, and exit.")] = False,
    json: JsonOption = False,
) -> None:
    """Watch elections, log repair and commit protocols step by step, and break them.

    The command opens a page that drives the production engines in the simulator. It needs no cluster, and runs until you press Ctrl-C.
    The engines are raft, zab, kraft, multipaxos, fastpaxos and logship, and the textbook protocols are paxos, 2pc, 3pc and 3pc-majority.

    With --json, it prints the page's address, the list of lessons, or with --text every step. The exit code is 2 if a scenario is invalid
    or one of its expectations fails.

    Examples:

    - `quorate playground`
    - `quorate playground election`
    - `quorate playground log-repair --text`
    - `quorate playground --engine raft --engine zab --nodes 5`
    - `quorate playground raft:VotesTwice --text`
    - `quorate playground tests/scenarios/raft_figure8.txt --export figure8.html`
    """
    serving = {"--port": port, "--no-browser": no_browser or None}
    if list_lessons:
        others = {"LESSON": scenario, "--engine": engines, "--nodes": nodes, "--text": text or None, "--export": export}
        reject_options({**others, **serving}, "cannot be combined with --list")
        if json:
            output.document({"lessons": [{"name": name, "title": title} for name, title in lessons.titles().items()]})
        else:
            output.table([output.Column("LESSON"), output.Column("TITLE")], list(lessons.titles().items()))
        return
    if text or export:
        reject_options(serving, "applies to the live page, and cannot be combined with --text or --export")
        if scenario is None:
            raise UsageError("--text and --export need a lesson or a scenario file; `quorate playground --list` shows the lessons")
    if scenario is not None:
        reject_options({"--nodes": nodes}, "cannot be combined with a lesson or a file, which starts its own cluster")
    start = _load(scenario, engines or [], nodes)
    if export is not None:
        if scenario not in lessons.LESSONS and export.exists() and Path(scenario or "").exists() and export.samefile(scenario or ""):
            raise UsageError(f"--export would overwrite the scenario {export}; choose another file")
        export.write_text(page.render(start, is_live=False), "utf-8")
    if text and json:
        output.document(page.recording(start))
    elif text:
        output.line("\n".join(terminal.as_text(start)))
    elif export is not None and json:
        output.document({"page": str(export)})
    elif export is not None:
        output.line(f"wrote {export}")
    else:
        _serve(start, port or 0, opens_browser=not no_browser, json=json)


def _load(scenario: str | None, engines: list[str], nodes: int | None) -> Replay:
    try:
        if scenario is None:
            return replay(fresh(engines or ["raft"], nodes))
        if scenario in lessons.LESSONS or scenario.startswith(tuple(f"{engine}:" for engine in PROTOCOLS)):
            start = lessons.open_lesson(scenario)
        else:
            path = expand_path(scenario)
            start = lessons.open_scenario(read_text(path), path.name, tuple(engines))
        if not can_run_on(start.script, engines):
            raise UsageError(
                f"{scenario} is written for {' and '.join(start.script.variants)}; --engine can choose only those, or their ablations"
            )
        return start if engines in ([], start.script.variants) else replay(for_variants(start.script, engines))
    except FileNotFoundError:
        raise UsageError(f"{scenario!r} is neither a file nor a lesson; the lessons are {', '.join(lessons.LESSONS)}") from None
    except ScenarioError as error:
        raise UsageError(str(error)) from None
    except ValueError as error:
        raise UsageError(f"cannot read {scenario}: {error}") from None


def _serve(start: Replay, port: int, *, opens_browser: bool, json: bool) -> None:
    async def serve() -> None:
        async with serving(start, port) as url:
            if json:
                output.document({"url": url})
            else:
                output.line(f"The playground is at {url} (press Ctrl-C to stop it).")
            if opens_browser:  # Some browsers keep the call waiting until they exit.
                threading.Thread(target=webbrowser.open, args=(url,), daemon=True).start()
            await asyncio.Event().wait()

    try:
        asyncio.run(serve())
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise UsageError(f"port {port} is in use; omit --port to use a free one") from None
