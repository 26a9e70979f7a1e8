"""A deterministic simulator that runs real nodes, services, logs and clients in one process, in virtual time.

    from quorate.testkit.node_simulator.run import run

    result = run(seed, check=lambda history: check(history, "cas"))
    result.violation     # empty, or "kind: details"
    result.trace_hash    # covers every frame, log line and fault; a seed gives the same hash in any process
    result.operations, result.faults, result.events, result.lives, result.calls, result.frames, result.virtual_ns

`run(seed, trace=True).lines` is a readable trace. `python -m quorate.testkit.node_simulator --first-seed N --seeds 1 --trace` prints it.

- These components are real: Node, Replica, the driver, peers, bootstrapping, services, snapshots, the journal, the write-ahead log,
  recovery, the data directory, the fault-injecting file layer, and Client with its sessions, retries, leases and watches.
- These are simulated: the event loop and its executor, TCP (on the network model of the consensus simulator, or on that of `packets`), the
  files below the fault-injecting layer, clocks, randomness, and the log's two threads, whose steps run sequentially.
- These do not run: HTTP, signals, real files, uvloop and the CLI.
"""
