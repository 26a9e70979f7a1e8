name: full-disk
doc: A follower's disk fills up, then the leader's. A node that cannot write must stop and report it, and must not acknowledge unsaved data.
duration: 20s
schedule:
  - {at: 0s, for: 4s, fault: full-disk one-follower}
  - {after: 2s, for: 4s, fault: full-disk leader}
  - {after: 2s, for: 4s, fault: fail-disk leader}
