"""The code shared by engines that elect a leader for each term and keep a log of (index, term) entries.

Raft's elections, membership changes, reads and snapshots do not depend on how entries are replicated. A Raft leader pushes entries, while
KRaft followers fetch them. The common code is here, so the two engine packages contain only their differences.

    core            the shared part of the Core interface
    ballots         the hard state (term and vote) and the four election messages
    options         the options, in ticks and bytes
    rules           the safety rules, with one method per rule
    state           identity, term, vote and roles; each engine extends the follower role
    election        votes, pre-votes and priorities
    transitions     role changes
    commit_tracker  the leader's commit index, rounds, lease and check-quorum
    handover        leadership transfer
"""
