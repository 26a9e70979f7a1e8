"""scripts/bench --local: compares the in-process primitives with equivalent libraries from PyPI.

Each subject has a module that lists its comparisons in COMPARISONS. They run in a separate virtual environment that contains the libraries.
Results are calls per CPU second. Ratios are computed within each round, and their median is reported.
"""
