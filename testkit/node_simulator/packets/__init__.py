"""TCP as Linux implements it, on links with limited bandwidth, behind firewalls. `RunSettings(packet_level=True)` selects this model.

    with quiet_cluster(seed, RunSettings(packet_level=True)) as cluster:
        cluster.paths.limit("n2", 1_000_000)                       # bytes per second, in each direction
        cluster.set(both_ways("n1", "n2"), Rule(delay_ns=40 * MILLISECOND, drop_ppm=10_000))
        cluster.cut(both_ways("c1", "n1"))                         # after cluster.client("c1"); `restore` heals it
        cluster.paths.forget("c1")                                 # a firewall loses its table
        cluster.paths.forget_idle("c1", 20 * SECOND)
        cluster.paths.black_hole(both_ways("n1", "n2"), 1_000)     # a wrong MTU

`paths` decides what happens to a packet, `sender` is one end of a connection, and `streams` joins the two.
"""
