"""The faults that the engine simulator injects, and their schedule."""
