name: minority-partition
doc: The leader is partitioned into a minority. It must stop serving requests, and the majority must elect a new leader and continue.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {every: 7s, for: 4s, fault: minority leader}
