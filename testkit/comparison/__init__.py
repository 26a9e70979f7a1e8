"""`quorate compare`: the engines under the same load and faults, counted in the simulator and timed on live nodes.

No statement about an engine is written here: tables, plots and verdicts are computed from the measurements of the run. A claim that they
do not decide is "not decided", and what was not measured is listed with the reason.

    engines         the engines by name, with a node's default options; the size of their messages on the wire
    measurements    samples, their median and its confidence interval
    results         the rows of the table and what was measured for each
    simulated       what the simulator measures, on all cores
    live            what is measured on real nodes: load, latency, failover
    load            the writes or the workload that live nodes are measured under
    claims          what is claimed of the engines, and the rules by which measurements confirm or refute it
    table, plots, page, serialization    the results for people and programs
    transactions    the same transfer in every transaction mode
"""
