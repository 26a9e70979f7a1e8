name: full-disk
doc: A follower's disk is full, then the leader's. A node that cannot write stops and says so; nothing is acknowledged that it did not keep.
duration: 20s
schedule:
  - {at: 0s, for: 4s, fault: full-disk one-follower}
  - {after: 2s, for: 4s, fault: full-disk leader}
  - {after: 2s, for: 4s, fault: fail-disk leader}
