"""Two workloads of chaos runs: `transactions`, a bank whose accounts are in several databases and groups, and `transactions-lists`.

Read in this order: `accounts` (what a place with accounts is), `groups` and `databases` (the two kinds), `application` (the processes that
do transactions, and are killed), `processes` (these as the run sees them), `audit` (what must hold whenever all is quiet), `disturbance`
(the faults), `workload` (what both have in common), `bank`, `lists`.
"""
