"""Runs a chaos workload of the primitives and checks its history."""

from quorate.testkit.chaos.workloads.primitives import LocksWorkload, QueuesWorkload, SemaphoresWorkload
from quorate.testkit.checkers.verdict import Budget

WORKLOADS = [LocksWorkload, SemaphoresWorkload, QueuesWorkload]
USES = 200
BUDGET = Budget(seconds=30)
