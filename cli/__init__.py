"""The `quorate` command. Each module defines a group of subcommands, and `dispatch` assembles them."""
