"""Users, roles and permissions. Permissions are checked when a request arrives, and never while the log is applied. See
docs/operations/access-control.md.
"""
