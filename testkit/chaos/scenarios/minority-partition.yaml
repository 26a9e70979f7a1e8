name: minority-partition
doc: The leader is in a minority. It must not answer; the others elect another and go on.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {every: 7s, for: 4s, fault: minority leader}
