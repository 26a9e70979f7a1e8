"""The operating system process around a node: signals, systemd, and the start and end of the event loop."""
