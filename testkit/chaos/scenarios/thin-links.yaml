name: thin-links
doc: The links between the nodes are so slow that one large value takes twice the election timeout to cross them. The leader must stay, and every write must succeed.
duration: 20s
load: {large_value_bytes: 1000000, timeout: 10s}
expect: {stable_leader: true, writes_succeed: true}
schedule:
  - {at: 0s, for: 20s, fault: bandwidth 4Mbit/s}
