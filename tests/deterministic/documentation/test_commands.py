"""docs/reference/commands.md has every command with its options, as `--help` shows them, and every documented command parses.

`QUORATE_REWRITE=1 scripts/test tests/deterministic/documentation/test_commands.py` regenerates the page's list.
"""

import os
import re
import shlex
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
import typer

from quorate.cli.dispatch import add_plugins, complete_application
from tests.support.documentation.pages import PAGES, blocks, page
from tests.support.documentation.topics import TOPICS
from tests.support.paths import ROOT

if TYPE_CHECKING:
    from typer._click import Command, Context, Parameter

PAGE = "docs/reference/commands.md"
BEGIN, END = "<!-- written by tests/deterministic/documentation/test_commands.py -->\n", "<!-- end -->\n"
ONCE = ("endpoints", "data", "compose", "timeout", "json")
REPEATED_LENGTH_MAX = 50
"""A longer description of an option appears once. A shorter one is easier to read again than to look up."""
EXAMPLES = re.compile(r"\n\nExamples?:\n(?:\n(?:- |  ).*)+")
PLAIN_EXAMPLE = re.compile(r"`quorate( \w[\w.-]*| --json)+`")
"""An example that only puts words in place of the heading's arguments."""
add_plugins()
ROOT_COMMAND = typer.main.get_command(complete_application())
SHARED = {(option.name, option.help) for option in ROOT_COMMAND.commands["put"].params if option.name in ONCE}
"""Options that most commands have: the page describes them once, above the list."""
EXPLAINED_IN = {
    "node": "configuration.md",
    "import": "../operations/etcd-import.md",
    "certificates create": "../operations/security.md#securing-a-new-cluster",
    "user token": "../operations/access-control.md#managing-users",
    "transactions run": "../guides/transactions/command-line.md",
    "transactions doctor": "../operations/transactions.md#checking-a-database",
    "member": "../operations/groups.md#changing-members",
    "playground": "../testing/playground.md",
    "ring": "../guides/consistent-hashing.md",
    "dns": "../guides/service-discovery.md#dns",
    "restore": "../operations/backup.md#restoring",
    "recover": "../operations/backup.md#recovering-damaged-directories",
    "backup create": "../operations/backup.md#taking-a-backup",
    "backup merge": "../operations/backup.md#recovering-from-surviving-nodes",
    "upgrade": "../operations/upgrades.md",
    "member add": "../operations/membership.md#common-tasks",
    "member move": "../operations/membership.md#changing-addresses",
    "member promote-by-hand": "../internals/log-shipping.md#behaviour-on-failure",
    "role allow": "../operations/access-control.md#users",
    "transactions resolve": "../operations/transactions.md#resolving-a-branch",
    "transactions work": "../operations/transactions.md#running-a-recovery-worker",
    "proxy": "../testing/fault-proxy.md",
    "sim": "../testing/simulator.md",
    "compare": "../testing/comparing-engines.md",
    "chaos": "../testing/fault-injection.md",
    "chaos run": "../testing/chaos-runs.md",
    "chaos report": "../testing/chaos-report.md",
    "chaos heal": "../testing/fault-injection.md#healing",
}
"""The commands that another page explains. Their sections link to it, and keep only the summary, the exit codes and the options."""
WRAPPER_EXIT_CODES = re.compile(
    r"\n\nExits with the command's exit code, or with .*?127 if\s+the\s+command\s+is\s+not\s+found\.", re.DOTALL
)
"""The paragraph of each command that runs another program. The page has it once, under "Exit codes"."""


OF_EXAMPLES = {"counter"}
"""Commands that the service of docs/internals/writing-a-service.md adds, where it is installed: tests/full/documentation/test_services.py
runs them.
"""


def commands(command: Command, path: str) -> Iterator[tuple[str, Command]]:
    """This command and those below it, in the order of the help."""
    yield path, command
    for name, below in getattr(command, "commands", {}).items():
        yield from commands(below, f"{path} {name}")


def usage(path: str, command: Command) -> str:
    words = [path]
    for argument in command.params:
        if argument.param_type_name == "argument":
            name = (argument.metavar or argument.name.upper()).strip("[].")
            words.append((name if argument.required else f"[{name}]") + ("..." if argument.nargs == -1 else ""))
    return " ".join(words)


def row(option: Parameter, path: str, described: dict[tuple[str, str], str]) -> str:
    """One option. `described` maps each option that the page has described so far to its command."""
    names = ", ".join(f"`{name}`" for name in option.opts)
    text = " ".join(option.help.split())
    if option.default and option.default is not True and "default" not in text.lower():
        text += f" Default: {option.default}"
    if len(text) > REPEATED_LENGTH_MAX and (first := described.setdefault((names, text), path)) != path:
        text = f"As for `{first}`."
    cells = (f"{names} {option.metavar or ''}".rstrip(), text)
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |\n"


def description(path: str, command: Command) -> str:
    """The help without what the manual says elsewhere. Its first example stays if it shows more than the heading does."""
    subcommands = tuple(f"{path} {name}" for name in getattr(command, "commands", ()))
    text = WRAPPER_EXIT_CODES.sub("", (command.help or "").strip())
    examples = [each for found in EXAMPLES.findall(text) for each in found.split("\n- ")[1:]]
    examples = [each for each in examples if not any(subcommand in each for subcommand in subcommands)]
    summary, *paragraphs = EXAMPLES.sub("", text).split("\n\n")
    if link := EXPLAINED_IN.get(path.removeprefix("quorate ")):
        title = page(f"docs/reference/{link.partition('#')[0]}").splitlines()[0].removeprefix("# ")
        paragraphs = [f"See [{title}]({link}).", *(each for each in paragraphs if re.search(r"[Ee]xit code is|[Ee]xits with", each))]
    elif examples and not PLAIN_EXAMPLE.fullmatch(examples[0]):
        paragraphs.append(f"Example: {examples[0]}")
    return "\n\n".join([summary, *paragraphs])


def section(path: str, command: Command, described: dict[tuple[str, str], str]) -> str:
    """One command: what it does, an example, and the options that are its own."""
    options = [option for option in command.params if option.param_type_name == "option" and not option.hidden]
    own = [row(option, path, described) for option in options if option.name != "help" and (option.name, option.help) not in SHARED]
    text = f"### `{usage(path, command)}`\n\n{description(path, command)}\n"
    return text + ("\n| Option | Description |\n|---|---|\n" + "".join(own) if own else "")


def is_only_a_heading(command: Command) -> bool:
    """True for a group that does nothing itself, and whose help is a summary of the subcommands that follow it."""
    is_passive = hasattr(command, "commands") and not getattr(command, "invoke_without_command", False)
    return is_passive and "\n\n" not in EXAMPLES.sub("", (command.help or "").strip())


def reference() -> str:
    """The list of all commands."""
    described: dict[tuple[str, str], str] = {}
    listed = [(path, command) for path, command in commands(ROOT_COMMAND, "quorate") if path != "quorate"]
    return "\n".join(section(path, command, described) for path, command in listed if not is_only_a_heading(command))


def test_the_command_reference_matches_the_help() -> None:
    text = page(PAGE)
    before, _, rest = text.partition(BEGIN)
    _, _, after = rest.partition(END)
    now = f"{before}{BEGIN}\n{reference()}\n{END}{after}"
    if os.environ.get("QUORATE_REWRITE"):
        (ROOT / PAGE).write_text(now, "utf-8")

    assert now == text, "regenerate the page: QUORATE_REWRITE=1 scripts/test tests/deterministic/documentation/test_commands.py"


def test_each_command_that_another_page_explains_exists() -> None:
    assert set() == {f"quorate {name}" for name in EXPLAINED_IN} - dict(commands(ROOT_COMMAND, "quorate")).keys()


def typed(line: str) -> Iterator[list[str]]:
    """Returns the quorate commands of a shell line, without pipes, redirections and comments."""
    words = shlex.shlex(line, posix=True, punctuation_chars=True)
    words.whitespace_split = True
    command: list[str] = []
    for word in [*words, ";"]:
        if word and set(word) <= set("();<>|&"):
            if command[:1] == ["quorate"]:
                yield command[1:]
            command = []
        elif command or not re.match(r"\w+=|\$$", word):
            command.append("1" if re.fullmatch(r"\$\w+", word) else word)  # a variable may stand for a number


def shell_lines() -> Iterator[str]:
    yield from (topic.command for topic in TOPICS if topic.command.startswith("quorate "))
    for path in PAGES:
        for block in blocks(path.read_text("utf-8"), "sh", "console", ""):
            for line in re.sub(r"\\\n\s*", "", block.body).splitlines():
                if line.split()[2:3] and line.split()[2] in OF_EXAMPLES:
                    continue
                if line.startswith("$ quorate ") or (block.language != "console" and re.match(r" *(\w+=\S+ )*quorate ", line)):
                    yield line
    helps = "\n".join(command.help or "" for path, command in commands(ROOT_COMMAND, "quorate") if path != "quorate")
    for example in re.findall(r"^- `(.*?)`", helps, re.MULTILINE):
        if "quorate" in example:
            yield re.sub(r"\$\(.*?\)", "1", example)


def parse(words: list[str], command: Command, context: Context | None, name: str) -> None:
    """Parses a command as the command line does, without running it. An invalid command yields its error."""
    if not hasattr(command, "get_command"):
        command.make_context(name, words, parent=context)
        return
    context = command.make_context(name, words, parent=context)
    if rest := [*context._protected_args, *context.args]:
        parse(rest[1:], command.get_command(context, rest[0]), context, rest[0])


@pytest.mark.parametrize("line", sorted(set(shell_lines())))
def test_every_documented_command_parses(line: str) -> None:
    found = list(typed(line))

    assert found
    for words in found:
        parse(words, ROOT_COMMAND, None, "quorate")
