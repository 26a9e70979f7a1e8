"""The chaos workloads for distributed transactions.

`transactions` simulates a bank with accounts in several databases and replication groups. `transactions-3pc` and `transactions-tcc`
run that bank with other protocols. `transactions-lists` appends to and reads lists.

Read the modules in this order: `accounts` (the interface of a participant with accounts), `groups` and `databases` (its two
implementations), `application` (the processes that run transactions and are killed), `processes` (the run's handles for those processes),
`ownership` (which transactions are the run's), `audit` (the invariants at quiescence), `nemesis` (the faults), `workload` (the shared base
class), `bank`, `modes` and `lists`.
"""
