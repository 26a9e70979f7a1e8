name: majority-partition
doc: Three parts of which none is a majority. Nobody may answer; when they meet again, somebody must.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {at: 0s, for: 4s, fault: "partition n1,n2 / n3,n4 / n5"}
  - {after: 4s, for: 4s, fault: "partition n1 / n2 / n3 / n4 / n5"}
