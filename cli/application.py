"""Exposes the complete Typer application of `quorate` as a module attribute, for tools that inspect the commands."""

from quorate.cli.dispatch import PLUGINS, add_plugins, complete_application, run

__all__ = ["PLUGINS", "add_plugins", "app", "run"]

app = complete_application()
