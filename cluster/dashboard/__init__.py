"""The dashboard: the web pages at the HTTP port of every node. See docs/operations/dashboard.md."""
