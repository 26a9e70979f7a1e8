"""What engines share whose leaders are elected for terms by votes, each with the right to append to a log of (index, term).

Raft's elections, membership, reads and snapshots do not depend on who moves the entries: Raft's leader pushes them, KRaft's followers
fetch them. All of that stands here once, so that the two packages hold only their difference.

    core         what of the one interface is the same in these engines
    ballots      the promise (term and vote) and the four messages of elections
    options      the figures, in ticks and bytes
    rules        the safeguards, each one method
    roles        pre-candidate, candidate, leader; the follower is the engine's own
    state        identity, term and vote, the role
    election     votes, pre-votes, priorities
    succession   where roles change
    commit_tracker  a leader's counting: commits, rounds, lease, check-quorum
    handover     leadership transfer
"""
