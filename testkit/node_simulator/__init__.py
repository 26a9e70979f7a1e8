"""The real runtime in virtual time: nodes, services, log and clients in one process, deterministic under a seed.

    from quorate.testkit.node_simulator.run import run

    result = run(seed, check=lambda history: check(history, "cas"))
    result.violation     empty, or "kind: facts"
    result.trace_hash    of every frame, log line and fault: the same seed gives the same hash, in any process
    result.operations, result.faults, result.events, result.lives, result.calls, result.frames, result.virtual_ns

`run(seed, trace=True).lines` is a readable trace; `python -m quorate.testkit.node_simulator --first-seed N --seeds 1 --trace` prints it.

What is real: Node, Replica, driver, peers, forming, services, snapshots, journal, write-ahead log, recovery, data directory, the
faulty-file layer, Client with its sessions, retries, leases and watches. What is simulated: the event loop and its executor, TCP (frames
under the network policy of the simulator of the cores), files below the faulty layer, clocks, randomness, and the log's two threads, of
which one step runs after the other. What does not run: HTTP, signals, the real files, uvloop, the command line."""
