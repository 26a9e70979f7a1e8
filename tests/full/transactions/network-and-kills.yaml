name: network-and-kills
doc: Frames are delayed, dropped and reordered, and each node is killed once, so that the coordinator's leader is among the victims.
duration: 30s
load: {clients: 12, rate: 300, timeout: 3s}
schedule:
  - {at: 0s, for: 9s, fault: jitter 5ms±5ms}
  - {at: 4s, for: 2s, fault: kill n1}
  - {at: 10s, for: 9s, fault: drop 5%}
  - {at: 14s, for: 2s, fault: kill n2}
  - {at: 20s, for: 10s, fault: jitter 5ms±5ms + drop 2% + reorder 20% 30ms}
  - {at: 25s, for: 2s, fault: kill n3}
