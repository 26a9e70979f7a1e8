"""Users, roles and rights. They are checked when a request arrives, never while a log is applied. See docs/operations/security.md."""
