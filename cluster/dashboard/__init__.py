"""The web dashboard that every node serves on its HTTP port. See docs/operations/dashboard.md."""
