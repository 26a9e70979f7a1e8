"""States which global options each command honours. A command refuses all others, because it might otherwise act on the wrong cluster."""

import re
import shlex
from collections.abc import Collection, Iterable, Sequence

from quorate.cli.exits import Misused, UsageError

CREDENTIALS = frozenset({"--authority", "--certificate", "--key", "--token-file", "--user", "--password-file"})
SELECTORS = frozenset({"--endpoints", "--data", "--compose"})
WHOLE_CLUSTER = SELECTORS | CREDENTIALS
ONE_GROUP = WHOLE_CLUSTER | {"--group"}
"""The options of a command that is not listed in `HONOURED`, such as that of a plugin. `Invocation.with_client` applies them."""
HONOURED: dict[str, Collection[str]] = {
    **dict.fromkeys(("node", "recover", "proxy", "sim", "compare", "verify", "gossip", "ring", "certificates create"), ()),
    **dict.fromkeys(
        ("backup merge", "backup verify", "chaos scenarios", "chaos report", "transactions explain", "transactions outbox"), ()
    ),
    **dict.fromkeys(("up", "down"), ("--data",)),
    **dict.fromkeys(("lock", "elect", "locks", "runs"), ONE_GROUP | {"--backend"}),
    "worker": (),
    "restore": ("--compose",),
    "playground": (),
    "logs": ("--data", "--compose"),
    "kill": WHOLE_CLUSTER - {"--endpoints"},
    "start": ONE_GROUP - {"--endpoints"},
    "transactions run": ONE_GROUP,
    "chaos": WHOLE_CLUSTER | {"--proxy"},
    **dict.fromkeys(("backup", "certificates", "upgrade", "transactions", "sagas", "member move"), WHOLE_CLUSTER),
    **dict.fromkeys(("user", "role list", "role remove", "access refused"), WHOLE_CLUSTER),
}
"""The options that commands honour. The entry of a command group applies to the subcommands that have none of their own."""
WITH_VERDICT = ("verify", "chaos run", "chaos report")
"""The commands that report a verdict with the exit code of a usage error."""
COMPOSE_COUNTERPARTS = {"up": "quorate --compose start", "down": "docker compose down"}
"""What to run for a Compose project. Unlike `docker compose up`, `start` keeps the engine and the size."""
SUGGESTED = re.compile(r"`quorate ([a-z][^`]*)`")


def honoured_by(command: str) -> Collection[str]:
    words = command.split()
    return HONOURED.get(" ".join(words[:2]), HONOURED.get(words[0], ONE_GROUP))


def check(command: str, given: Iterable[str], honoured: Collection[str] | None = None) -> None:
    """Raises a usage error for an option that the command would ignore. `honoured` replaces the table for one mode of a command."""
    honoured = honoured_by(command) if honoured is None else honoured
    for option in given:
        if option in honoured:
            continue
        remedy = f"omit {option}"
        if option == "--compose" and command in COMPOSE_COUNTERPARTS:
            remedy = f"run `{COMPOSE_COUNTERPARTS[command]}` instead"
        elif option in SELECTORS and (others := sorted(SELECTORS.intersection(honoured))):
            remedy = f"it can only act on a cluster that you select with {' or '.join(others)}"
        raise usage_error(command, f"the global option {option} does not apply to `{command}`; {remedy}")


def usage_error(command: str, message: str) -> Exception:
    return Misused(message) if command in WITH_VERDICT else UsageError(message)


def addressed(text: str, selection: Sequence[Sequence[str]]) -> str:
    """Adds the options that selected the cluster to each command that `text` suggests, so that the advice applies to that cluster.

    Nodes and libraries write their advice without knowing how the user reached them.
    """

    def complete(suggested: re.Match[str]) -> str:
        command = suggested[1]
        if command == "up" and any(option[0] == "--compose" for option in selection):
            return f"`{COMPOSE_COUNTERPARTS[command]}`"
        if command.startswith("member ") and any(option[0] in ("--data", "--compose") for option in selection):
            command = command.partition(" --endpoints ")[0]  # These reach all members, with the right addresses and credentials.
        if SELECTORS.intersection(command.split()):
            return suggested[0]
        options = [shlex.join(option) for option in selection if option[0] in honoured_by(command)]
        return f"`{' '.join(['quorate', *options, command])}`"

    return SUGGESTED.sub(complete, text)
