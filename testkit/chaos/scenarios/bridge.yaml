name: bridge
doc: Two halves that meet in one node alone, which sees a majority of either side. The leader stands in one half; terms must not run away.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {every: 8s, for: 5s, fault: "bridge leader,*"}
