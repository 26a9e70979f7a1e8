"""`quorate compare`: measures the engines under the same load and faults, both in the simulator and on live nodes.

No conclusion about an engine is hard-coded. Tables, plots and verdicts are computed from the measurements of the run. A claim that the
measurements do not settle is reported as "not decided", and anything that was not measured is listed with the reason.

- engines: the engines by name, with a node's default options, and the wire size of their messages.
- measurements: samples, their median and its confidence interval.
- results: the rows of the table and their measured values.
- simulated: the measurements in the simulator, which run on all cores.
- live: throughput, latency and failover on real nodes.
- load: the writes or the workload that run against live nodes.
- claims: the claims about the engines, and the rules that confirm or refute them.
- table, plots, page, serialization: the text, HTML and JSON output.
- transactions: the same transfer in every transaction mode.
"""
