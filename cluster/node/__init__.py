"""One node: it hosts groups and services, opens the three ports, and stops in order."""
