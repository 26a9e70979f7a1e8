name: majorities-ring
doc: Every node can reach a majority, but no two nodes reach the same one. Any leader depends on a majority that the others do not see.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {every: 8s, for: 5s, fault: ring}
