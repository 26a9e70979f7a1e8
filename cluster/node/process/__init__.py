"""The operating system process that runs a node: signals, systemd integration, and starting and stopping the event loop."""
