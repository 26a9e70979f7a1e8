"""Runs a chaos workload of the primitives and checks its history."""

from quorate.cluster.verify.verdict import Budget
from quorate.primitives.chaos import LocksWorkload, QueuesWorkload, SemaphoresWorkload

WORKLOADS = [LocksWorkload, SemaphoresWorkload, QueuesWorkload]
USES = 200
BUDGET = Budget(seconds=30)
