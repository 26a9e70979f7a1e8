"""The same transfer in every transaction mode, for `quorate compare --transactions` and the benchmarks in scripts/.

- transfers: one class per mode.
- application: a process that runs transfers until it is killed.
- observations: external observations of locks, intermediate states and crash recovery.
- measuring: one run, with its servers, rounds and results.
- rows: the rows of the table, and the claims.
"""
