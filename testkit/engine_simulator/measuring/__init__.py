"""Measuring engines in the simulator: the same world, load and faults for each, counted in messages, ticks, fsyncs and bytes.

Only the engine's own random numbers vary. Each message takes the same time, each fsync too, links have a fixed bandwidth and keep the
order, and only cuts lose messages; so a figure is a function of engine and seed.

    rig          the world, and what is counted in it
    commits      what a write and a read cost, alone and in batches; what an idle cluster says
    loops        what clients get that ask all nodes at once
    elections    from a leader's crash to the next leader and the first write that it serves, with and without a follower that lags
    catching     how long a follower that was away needs, by the log and by a snapshot
    partitions   links cut one way and in part: who leads, how often that changes, who can write meanwhile
    advisory     the world of the election algorithms that have no log, on the same network
    agreement    until all follow the next leader, and whether two lead at once: of engines and of those algorithms
    textbook     Raft with AppendEntries for everything: what our Raft's own heartbeats, commit notices and conflict hints change
    basic        single-decree Paxos, run anew for each value: what Multi-Paxos saves

The invariants of the simulator stay on: what is measured is a run that kept them.
"""
