"""Links to forwarder.py, which keep the earlier commands of four workloads working."""
