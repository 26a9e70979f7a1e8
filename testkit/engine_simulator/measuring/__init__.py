"""Measures engines in the simulator, with the same world, load and faults for each. Costs are counted in messages, ticks, fsyncs and bytes.

Only the engine's own random numbers vary. Message and fsync latencies are constant, links have a fixed bandwidth and preserve order, and
only cut links lose messages. Every figure is therefore a function of the engine and the seed.

- harness: the simulated world and its counters.
- commits: the cost of writes and reads, singly and in batches, and the traffic of an idle cluster.
- loops: the throughput and latency of clients that write to all nodes at once.
- elections: the time from a leader's crash to the next leader and its first write, with and without a lagging follower.
- catchup: the time that a follower needs to catch up from the log or from a snapshot.
- partitions: leadership and write availability under one-way and partial partitions.
- advisory: a world for the election algorithms that have no log, on the same network.
- agreement: failover time and split brain, for both the engines and those algorithms.
- textbook: Raft with AppendEntries for everything, to show the effect of Quorate's heartbeats, commit notices and conflict hints.
- basic: single-decree Paxos run once per value, to show what Multi-Paxos saves.

The simulator's invariant checks stay enabled, so every measured run is also a correct run.
"""
