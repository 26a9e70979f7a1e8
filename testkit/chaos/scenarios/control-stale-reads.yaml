name: control-stale-reads
doc: Must fail. Clients read the local state of their node, which etcd calls serializable, and so miss writes while that node is cut off.
duration: 6s
load: {stale_reads: true}
schedule:
  - {at: 0s, for: 6s, fault: isolate one-follower}
expect: {control: true}
