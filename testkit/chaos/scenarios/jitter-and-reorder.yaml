name: jitter-and-reorder
doc: Every frame is delayed by a random time, and many frames are reordered.
duration: 20s
schedule:
  - {at: 0s, for: 6s, fault: jitter 10ms±10ms + reorder 20% 30ms}
  - {after: 1s, for: 6s, fault: jitter 5ms±10ms --dist pareto + reorder 10% 50ms}
  - {after: 1s, for: 5s, fault: reorder 50% 20ms}
