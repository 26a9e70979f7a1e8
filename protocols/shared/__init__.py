"""The parts that several engines share: the log, quorums, voting, membership changes, reads and client sessions."""
