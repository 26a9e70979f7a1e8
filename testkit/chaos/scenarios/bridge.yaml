name: bridge
doc: Two halves are connected only through one node, which forms a majority with either half. The leader is in one half, and terms must not keep increasing.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {every: 8s, for: 5s, fault: "bridge leader,*"}
