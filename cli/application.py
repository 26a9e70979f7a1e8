"""The complete Typer application of `quorate`, for help, shell completion and the command reference.

Importing this module imports every built-in sub-command. A command line that names a sub-command runs without it (see dispatch.py).
"""

from functools import cache
from importlib.metadata import entry_points

from quorate.cli.dispatch import COMMANDS, PLUGINS, add_module, add_plugin, root_application, run
from quorate.cli.output import error_line
from quorate.errors import QuorateError

__all__ = ["PLUGINS", "add_plugins", "app", "run"]

app = root_application()
for _module in COMMANDS:
    add_module(app, _module)


@cache
def add_plugins() -> None:
    """Adds the sub-commands of installed packages and of services to `app`."""
    for point in entry_points(group=PLUGINS):
        add_plugin(app, point)
    from quorate.cluster.node.services import installed

    try:
        services = installed()
    except QuorateError as error:
        error_line(f"warning: {error}")  # the other commands work all the same
        return
    for service in services.values():
        service.add_commands(app)
