"""Implements the same money transfer in every transaction mode, for `quorate compare --transactions` and the benchmarks in scripts/.

- transfers: one class per transaction mode.
- application: a process that runs transfers until it is killed.
- observations: external observations of locks, intermediate states and crash recovery.
- measuring: starts the servers, runs the measurements and collects the results.
- rows: the rows of the results table, and the claims that the results confirm or refute.
"""
