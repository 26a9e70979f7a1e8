"""The HTTP APIs of the fault proxy: its own, and that of Toxiproxy."""
