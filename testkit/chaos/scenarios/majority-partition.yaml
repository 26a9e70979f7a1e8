name: majority-partition
doc: The cluster is split into three or more parts, none of which is a majority. No node may serve requests until the partition heals, and then service must resume.
duration: 20s
cluster: {nodes: 5}
schedule:
  - {at: 0s, for: 4s, fault: "partition n1,n2 / n3,n4 / n5"}
  - {after: 4s, for: 4s, fault: "partition n1 / n2 / n3 / n4 / n5"}
