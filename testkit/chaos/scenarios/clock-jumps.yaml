name: clock-jumps
doc: Clocks jump forward and backward and run at the wrong speed. Leases must remain safe.
duration: 22s
load: {lease_reads: 40%}
schedule:
  - {at: 0s, for: 3s, fault: clock leader +30s}
  - {after: 1s, for: 3s, fault: clock leader -30s}
  - {after: 1s, for: 3s, fault: clock one-follower +5s}
  - {after: 1s, for: 5s, fault: clock leader drift -100000ppm}
  - {after: 1s, for: 3s, fault: clock all +2s}
