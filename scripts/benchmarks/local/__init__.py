"""scripts/bench --local: compares the in-process primitives with equivalent libraries from PyPI.

Each kind of primitive has a module that lists its comparisons in `COMPARISONS`. The comparisons run in a separate virtual environment that
contains the libraries. Results are given in calls per CPU second. The measurements are repeated in several rounds. Ratios are computed
within each round, and the median ratio is reported.
"""
