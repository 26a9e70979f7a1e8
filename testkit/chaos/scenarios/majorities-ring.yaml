name: majorities-ring
doc: Every node sees a majority, and no two see the same one. Whoever leads, leads by a majority that others do not see.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {every: 8s, for: 5s, fault: ring}
