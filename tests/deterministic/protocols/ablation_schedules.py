"""Fixed schedules that break an engine without one safeguard, where random seeds rarely do."""

from quorate.testkit.engine_simulator.invariants.consensus import ASKED_DURABLE, DURABLE_TRUE, FRESH_LEASE_READ, FRESH_READ

CRASH_AFTER_THE_VOTE = """
cluster 4 election_ticks=10 heartbeat_ticks=2 lease_ticks=3
campaign n1
drop n1>n2
campaign n2
drop n2>n1
deliver n1>n3 n2>n4
deliver n3>n1 n4>n2
deliver n1>n4 n2>n3
deliver n4>n1 n3>n2
deliver n1>n3 n2>n4
kill n3
restart n3
tick n3 6
deliver n2>n3
----
"""

STALLED_LEADER = """
cluster 3 election_ticks=20 heartbeat_ticks=2 lease_ticks=5
elect n1
tick n1 2
settle
cut n1
tick n3 20
elect n2
propose n2 x
settle
clock n1 50
lease n1
----
"""

DEPOSED_WITHIN_ITS_LEASE = """
cluster 3 election_ticks=100 heartbeat_ticks=10 lease_ticks=25
elect n1
tick n1 10
settle
cut n1
unreachable n2 n1
unreachable n3 n1
tick n3
tick n2 6
settle
propose n2 x
settle
lease n1
----
"""

VOTER_RESTARTS_WITHIN_THE_LEASE = """
cluster 3 election_ticks=100 heartbeat_ticks=10 lease_ticks=25
elect n1
cut n1>n2 n2>n1
tick n2 150
settle
tick n1 10
settle
kill n3
restart n3
tick n2 200
settle
propose n2 x
settle
lease n1
----
"""

ANSWER_COMES_LATE = """
cluster 3 election_ticks=100 heartbeat_ticks=10 lease_ticks=25
elect n1
tick n1 10
deliver n1>n2 n1>n3
cut n1
tick n1 26
tick n3
tick n2
unreachable n2 n1
unreachable n3 n1
tick n3 29
tick n2 40
deliver n2>n3
deliver n3>n2
deliver n2>n3
deliver n3>n2
deliver n2>n3
deliver n3>n2
propose n2 x
deliver n2>n3
deliver n3>n2
deliver n2>n1 n3>n1
lease n1
----
"""

NEW_LEADER_KNOWS_NO_COMMIT = """
cluster 3 election_ticks=10 heartbeat_ticks=2 lease_ticks=3
elect n1
propose n1 x
deliver n1>n2 n1>n3
deliver n2>n1
kill n1
drop
tick n3 10
campaign n2
deliver n2>n3
deliver n3>n2
deliver n2>n3
deliver n3>n2
hold n3
read n2
deliver n2>n3
deliver n3>n2
----
"""

READ_DURING_A_ROUND = """
cluster 3 election_ticks=100 heartbeat_ticks=10 lease_ticks=25
elect n1
tick n1 10
deliver n1>n2 n1>n3
cut n1
tick n3
tick n2
unreachable n2 n1
unreachable n3 n1
tick n3 29
tick n2 40
deliver n2>n3
deliver n3>n2
deliver n2>n3
deliver n3>n2
deliver n2>n3
deliver n3>n2
propose n2 x
deliver n2>n3
deliver n3>n2
read n1
deliver n2>n1 n3>n1
----
"""

HAND_OVER_BEHIND_ITS_BACK = """
cluster 3 election_ticks=100 heartbeat_ticks=10 lease_ticks=25
elect n1
tick n1 10
settle
transfer n1 n2
cut n1
deliver n1>n2
settle
propose n2 x
settle
lease n1
----
"""


OVERWRITTEN_WHILE_IN_FLIGHT = """
cluster 5 election_ticks=10 heartbeat_ticks=2 lease_ticks=3
elect n1
hold n3
cut n1>n2 n1>n4 n1>n5
propose n1 lost
deliver n1>n3
drop
cut n1
tick n4 10
tick n5 10
elect n2
log n2 n3
sync n3 1
----
"""


SCHEDULES: list[tuple[str, str, str]] = [
    (OVERWRITTEN_WHILE_IN_FLIGHT, "NoClip", DURABLE_TRUE),
    (CRASH_AFTER_THE_VOTE, "VoteNotPersisted", ASKED_DURABLE),
    (STALLED_LEADER, "FeedsBeforeTicking", FRESH_LEASE_READ),
    (STALLED_LEADER, "CountsOneTickATurn", FRESH_LEASE_READ),
    (STALLED_LEADER, "LeaseForEver", FRESH_LEASE_READ),
    (DEPOSED_WITHIN_ITS_LEASE, "BreaksLeasePromises", FRESH_LEASE_READ),
    (VOTER_RESTARTS_WITHIN_THE_LEASE, "ForgetsPromisesAtStart", FRESH_LEASE_READ),
    (ANSWER_COMES_LATE, "LeaseFromTheAnswer", FRESH_LEASE_READ),
    (NEW_LEADER_KNOWS_NO_COMMIT, "ReadsBeforeItsTermCommits", FRESH_READ),
    (READ_DURING_A_ROUND, "ReadsByARoundUnderWay", FRESH_READ),
    (HAND_OVER_BEHIND_ITS_BACK, "KeepsLeaseDuringHandOver", FRESH_LEASE_READ),
]
