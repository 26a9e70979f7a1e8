name: slow-disk
doc: Every fsync is slow on the leader, then on a follower. Finally, the leader's disk stalls.
duration: 22s
schedule:
  - {at: 0s, for: 5s, fault: slow-disk leader 100ms}
  - {after: 1s, for: 5s, fault: slow-disk one-follower 300ms}
  - {after: 1s, for: 4s, fault: stall-disk leader}
