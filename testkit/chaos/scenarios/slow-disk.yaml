name: slow-disk
doc: Every fsync of the leader is slow, then every fsync of a follower, then the leader's disk stalls.
duration: 22s
schedule:
  - {at: 0s, for: 5s, fault: slow-disk leader 100ms}
  - {after: 1s, for: 5s, fault: slow-disk one-follower 300ms}
  - {after: 1s, for: 4s, fault: stall-disk leader}
